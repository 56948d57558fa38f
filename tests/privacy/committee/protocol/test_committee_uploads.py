"""Malformed uploads from a site that is not a member, and malformed or dishonest requests from the server."""

import hashlib
import os
from dataclasses import replace

import numpy as np
import pytest
from committee_jobs import Round, apply_plain_rule, flip, round_to_grid, store_ranges
from foedus.errors import AccessDenied, ConfigError, InvalidUpdate, PolicyRefused, ProtocolError, TooFewUpdates
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.protocol import header as header_module
from foedus.privacy.committee.protocol import member
from foedus.privacy.committee.protocol.descriptor import MAX_DESCRIPTOR_BYTES, RoundDescriptor, Stage
from foedus.privacy.committee.protocol.header import ContributionHeader, create_header
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.privacy.committee.protocol.report import MemberReport, Outcome
from foedus.privacy.committee.protocol.suspects import JobFailed
from foedus.privacy.secagg.crypto.keys import generate_secret, load_private_key
from local_committee import LocalCommittee

SITE = 6  # not a candidate


def read_seeds(case, site):
    boxes = [case.headers[site].open_box(i, load_private_key(case.local.private_keys[i])) for i in (0, 1)]
    return [(boxes[0] | boxes[1])[index] for index in range(6)]


def give_other_seeds(case, candidate):
    """Give one candidate a well-formed box whose seeds contradict the commitments."""
    header, signer = case.headers[SITE], case.local.signers[SITE]
    ephemeral = generate_secret()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(header_module, "generate_secret", lambda: ephemeral)
        true, false = (
            create_header(case.descriptor, signer, header.sha256, seeds, range(6), header.limits)
            for seeds in (read_seeds(case, SITE), [generate_secret() for _ in range(6)])
        )
    case.headers[SITE] = true
    case.resign(SITE, boxes=tuple((false if i == candidate else true).boxes[i] for i in range(6)))


def spoil_commitment(case, index):
    commitments = case.headers[SITE].commitments
    case.resign(SITE, commitments=tuple(flip(c, 0) if i == index else c for i, c in enumerate(commitments)))


def copy_upload(case):
    case.headers[SITE] = replace(case.headers[0], site=case.headers[SITE].site).sign(case.local.signers[SITE])


def replay_upload(case):
    case.headers[SITE] = case.local.upload(replace(case.descriptor, round=7), SITE, case.updates[SITE])
    case.resign(SITE, descriptor_digest=case.descriptor.digest)


REPAIRED = {
    "one-bad-box": lambda case: case.spoil_boxes(SITE, [2]),
    "bad-boxes-for-substitutes": lambda case: case.spoil_boxes(SITE, [0, 4, 5]),
    "other-seeds": lambda case: give_other_seeds(case, 3),
}
DROPPED = {
    "two-bad-boxes": lambda case: case.spoil_boxes(SITE, [1, 3]),
    "no-good-box": lambda case: case.spoil_boxes(SITE, range(6)),
    "swapped-boxes": lambda case: case.resign(SITE, boxes=case.headers[SITE].boxes[::-1]),
    "low-order-key": lambda case: case.resign(SITE, ephemeral_key=bytes(32)),
    "member-commitment": lambda case: spoil_commitment(case, 0),
    "common-commitment": lambda case: spoil_commitment(case, 5),
    "copied": copy_upload,
    "replayed": replay_upload,
}


@pytest.mark.parametrize(
    ("name", "stage"),
    [
        ("trimmed-mean", Stage.UPDATE),
        pytest.param("trimmed-mean", Stage.RANGES, marks=pytest.mark.slow),
        *(pytest.param(name, Stage.UPDATE, marks=pytest.mark.slow) for name in ("median", "multi-krum", "bulyan")),
    ],
)
@pytest.mark.parametrize("fault", [*REPAIRED, *DROPPED])
def test_a_malformed_upload_is_repaired_or_dropped(fault, name, stage):
    case = Round(name, 7, stage=stage)
    (REPAIRED | DROPPED)[fault](case)
    np.testing.assert_array_equal(case.compute(), case.expected(without=[SITE] if fault in DROPPED else ()))


def test_the_decision_is_indexed_like_the_uploads():
    case = Round("multi-krum", 7)
    case.spoil_boxes(1, [0, 1])
    np.testing.assert_array_equal(case.compute(), case.expected(without=[1]))
    decision = case.aggregate.decision
    assert list(decision.refused) == [1]
    assert decision.selected == tuple(sorted(np.argsort(decision.scores_N)[:4]))
    np.testing.assert_allclose(decision.weights_N @ case.updates, case.expected(without=[1]), atol=1e-5)


@pytest.mark.parametrize("name", ["trimmed-mean", "multi-krum"])
def test_any_bytes_are_an_update_within_the_range(name):
    case = Round(name, 7)
    garbage = os.urandom(len(case.local.uploads[case.headers[SITE].sha256]))
    case.local.uploads[hashlib.sha256(garbage).digest()] = garbage
    case.resign(SITE, sha256=hashlib.sha256(garbage).digest())
    result, honest = case.compute(), round_to_grid(case.plan, case.updates[:SITE], case.SIZES, case.EXPONENTS)
    assert ((honest.min(axis=0) <= result) & (result <= honest.max(axis=0))).all()
    if name == "multi-krum":
        np.testing.assert_array_equal(result, apply_plain_rule(case.plan, np.vstack([honest, np.ones(70)])))


def test_control_without_commitments_a_site_stops_the_job(monkeypatch):
    case = Round(num_sites=7)
    give_other_seeds(case, 3)
    monkeypatch.setattr(ContributionHeader, "is_committed", lambda *_: True)
    with pytest.raises(JobFailed):
        case.compute()


def test_control_without_binding_to_the_sender_a_site_copies_an_update(monkeypatch):
    case = Round(num_sites=7)
    copy_upload(case)
    original, copier = case.headers[0].site, case.headers[SITE].site
    open_box, derive = ContributionHeader.open_box, member.derive_mask_key

    def unbound(site):
        return original if site == copier else site

    monkeypatch.setattr(ContributionHeader, "open_box", lambda h, *a: open_box(replace(h, site=unbound(h.site)), *a))
    monkeypatch.setattr(member, "derive_mask_key", lambda digest, site, *a: derive(digest, unbound(site), *a))
    case.updates[SITE] = case.updates[0]
    np.testing.assert_array_equal(case.compute(), case.expected())


def test_more_than_f_invalid_uploads_end_the_job_without_a_lock():
    case = Round(num_sites=7)
    case.spoil_boxes(SITE, range(6))
    valid = case.headers[0]
    case.spoil_boxes(0, range(6))
    with pytest.raises(TooFewUpdates, match="2 of 7 updates are invalid"):
        case.compute()
    case.headers[0] = valid
    np.testing.assert_array_equal(case.compute(), case.expected(without=[SITE]))


def test_a_candidate_gets_every_seed_but_its_own_and_none_if_the_site_excludes_it():
    case = Round()
    header = case.local.upload(case.descriptor, 0, case.updates[0], allowed=[0, 1, 2, 4])
    for candidate in header.allowed:
        key = load_private_key(case.local.private_keys[candidate])
        assert set(header.open_box(candidate, key)) == set(range(6)) - {candidate}
        assert all(header.open_box(other, key) is None for other in header.allowed if other != candidate)
    assert len(header.boxes) == 4
    case.headers[0] = header
    np.testing.assert_array_equal(case.compute(case.job((0, 1, 2, 4))), case.expected())
    with pytest.raises(AccessDenied, match="does not allow all members"):
        case.job().verify()
    with pytest.raises(PolicyRefused, match="only 3 committee candidates"):
        case.local.upload(case.descriptor, 0, case.updates[0], allowed=[0, 1, 2, 9])


OTHER_SETTINGS = {
    "exponents": (40, 40),
    "model_digest": bytes(32),
    "training_digest": bytes(32),
    "layout_digest": bytes(32),
    "aggregator": AggregatorPlan(name="median"),
    "min_updates": 3,
    "round": 1,
    "run": "other",
    "trainable_sizes": (20, 50),
}


@pytest.mark.parametrize("field", OTHER_SETTINGS)
def test_a_server_cannot_mix_uploads_for_different_settings(field):
    case = Round()
    other = case.local.upload(replace(case.descriptor, **{field: OTHER_SETTINGS[field]}), 4, case.updates[4])
    for header, message in (
        (other, "another round descriptor"),
        (replace(other, descriptor_digest=case.descriptor.digest), "invalid signature"),
    ):
        with pytest.raises(InvalidUpdate, match=message):
            case.job(headers=(*case.headers[:4], header)).verify()


def test_control_without_ranges_in_the_digest_a_server_isolates_one_update(monkeypatch):
    case = Round("mda", 3)
    descriptor = replace(case.descriptor, aggregator=AggregatorPlan(name="trimmed-mean", f=0))
    digest = descriptor.digest
    store_ranges(case.local, descriptor)
    wide = replace(descriptor, exponents=(40, 40))  # every value rounds to zero
    monkeypatch.setitem(vars(wide), "digest", digest)
    headers = [case.local.upload(wide if site else descriptor, site, case.updates[site]) for site in range(3)]
    result = case.compute(case.local.create_job(descriptor, headers))
    np.testing.assert_allclose(3 * result, case.updates[0], atol=1e-5)


def test_members_refuse_dishonest_jobs():
    case, stranger = Round(), LocalCommittee(5, 6)
    headers, records = tuple(case.headers), case.descriptor.candidates

    def with_candidates(*candidates):
        return case.job(descriptor=replace(case.descriptor, candidates=candidates))

    jobs = {
        "but needs 5": case.job(headers=headers[:4]),
        "at most 3 times": case.job(range_attempt=3),
        "each from another site": case.job(headers=(*headers[:4], headers[0])),
        "not on the roster": case.job(headers=(*headers[:4], stranger.upload(case.descriptor, 4, case.updates[4]))),
        "4 distinct candidates": case.job((0, 1, 2, 2)),
        "another roster": case.job(roster=stranger.roster),
        "another committee roster": case.job(roster=stranger.roster, committee=stranger.committee),
        "not a committee candidate": with_candidates(*records[:5], stranger.records[5]),
        "each candidate once": with_candidates(*records[:5], records[0]),
        "not signed with its own key": with_candidates(*records[:5], replace(records[5], exchange_key=os.urandom(32))),
    }
    for message, job in jobs.items():
        report = case.local.serve(job, 0, None, None)
        assert report.outcome is Outcome.REFUSED
        assert message in report.reason


@pytest.mark.parametrize(
    "change",
    [
        {"exponents": None},
        {"exponents": (0,)},
        {"exponents": (129, 128)},
        {"exponents": (0, 20)},
        {"min_updates": 1},
        {"trainable_sizes": (0, 0)},
        {"staleness": ((bytes(16), 0),)},
        {"aggregator": AggregatorPlan(name="mean")},
        {"aggregator": AggregatorPlan(name="krum")},
        {"aggregator": AggregatorPlan(name="krum", f=1, reject_norm=1.0)},
    ],
)
def test_an_invalid_descriptor_cannot_be_built(change):
    with pytest.raises(ConfigError):
        replace(Round("krum").descriptor, **change)


def test_decoders_are_canonical_and_raise_only_protocol_errors():
    case, rng = Round("krum"), np.random.default_rng(0)
    job = case.job()
    report = replace(case.local.run(job).reports[0], reason="é", accused=(1, 3), dropped=(2,), evidence=b"\0")
    for kind, message in (
        (RoundDescriptor, case.descriptor),
        (ContributionHeader, case.headers[0]),
        (CommitteeJob, job),
        (MemberReport, report),
    ):
        data = message.to_bytes()
        assert kind.from_bytes(data) == message
        for invalid in (b"", data[:-1], data + b"\0", b"\xff" * len(data), bytes(4 * MAX_DESCRIPTOR_BYTES)):
            with pytest.raises(ProtocolError):
                kind.from_bytes(invalid)
        for index in rng.integers(len(data), size=300):
            try:
                decoded = kind.from_bytes(flip(data, index, int(rng.integers(1, 256))))
            except ProtocolError:
                continue
            assert decoded != message
