"""One corrupt member against the engine: detection, blame, and what its view contains."""

import os
import random
from dataclasses import replace

import numpy as np
import pytest
from foedus.aggregators.decision import Middle
from foedus.errors import ProtocolError
from foedus.privacy.committee.mpc import schedule
from foedus.privacy.committee.mpc.blame import MAX_CLAIMS, MAX_EVIDENCE_BYTES, Dispute, Evidence, Route, narrow
from foedus.privacy.committee.mpc.channel import Conflict, Stopped
from foedus.privacy.committee.mpc.circuits import SHALLOW, WIDE
from foedus.privacy.committee.mpc.evaluate import reveal_distances, sum_kept
from foedus.privacy.committee.mpc.messenger import Messenger
from foedus.privacy.committee.mpc.party import Party
from foedus.privacy.committee.mpc.planes import unpack
from four_parties import open_output, run_members, share_rows

pytestmark = pytest.mark.adversarial

WIDTH, D = 2, 320
VALUES = np.random.default_rng(0).integers(0, 2**WIDTH, (3, D))
MEDIANS = np.median(VALUES, axis=0).tolist()
DISTANCES = ((VALUES[:, None] - VALUES) ** 2).sum(axis=2).tolist()


def flip(data, index):
    changed = bytearray(data)
    changed[index] ^= 1
    return bytes(changed)


FAULTS = {
    "first word": lambda data: flip(data, min(8, len(data) - 1)),
    "middle": lambda data: flip(data, len(data) // 2),
    "last byte": lambda data: flip(data, -1),
    "step number": lambda data: flip(data, 7),
    "truncated": lambda data: data[:-1],
    "extended": lambda data: data + bytes(8),
    "withheld": lambda data: None,
}


@pytest.fixture(params=[SHALLOW, WIDE], ids=["adder", "wide"])
def conversion(request, monkeypatch):
    monkeypatch.setattr(schedule, "choose_conversion", lambda *_: request.param)


@pytest.fixture
def five_blocks(monkeypatch):
    for name in ("BLOCK_BYTES", "INTEGER_BLOCK_BYTES"):
        monkeypatch.setattr(schedule, name, 1)
    monkeypatch.setattr(schedule.Scheduler, "_list_in_flight", lambda _: (schedule.BLOCKS_IN_FLIGHT,))


def run(cheater=None, when=None, fault=None, shares=None, **options):
    """Compute distances and a median, while ``cheater`` applies ``fault`` to its message number ``when``."""
    shares = share_rows(VALUES, WIDTH) if shares is None else shares

    def program(member):
        section = member.section(shares, D, WIDTH)
        distances = reveal_distances(member.party, section, range(3), [D], [0]).tolist()
        sum_kept(member.party, section, range(3), Middle(1), member.write)
        return distances

    def tamper(sender, receiver, index, data):
        return fault(data) if (sender, index) == (cheater, when) else data

    return run_members(program, tamper, **options)


def collect(members):
    return {m.position: Evidence.from_bytes(m.party.collect_evidence().to_bytes()) for m in members}


def check_fault(cheater, when, name, shares, honest):
    members = run(cheater, when, FAULTS[name], shares, keys=[bytes([g]) * 32 for g in range(4)])
    victim = members[members[cheater].sent[when][0]]
    assert isinstance(victim.error, Stopped if name == "withheld" else Conflict)
    for member, reference in zip(members, honest, strict=True):
        # Nothing that depends on the altered message was ever sent or written.
        assert member.position == cheater or member.sent == reference.sent[: len(member.sent)]
        assert member.output == reference.output[: len(member.output)]
        assert member.result in (None, DISTANCES)
    if name != "withheld":
        (suspects,) = narrow(collect(members))
        assert suspects == {cheater, victim.position}


@pytest.mark.parametrize("name", FAULTS)
@pytest.mark.parametrize("sample", [4, pytest.param(None, marks=pytest.mark.slow, id="all")])
def test_a_faulty_message_stops_its_receiver_before_it_is_used(conversion, name, sample):
    shares = share_rows(VALUES, WIDTH)
    honest = run(shares=shares, keys=[bytes([g]) * 32 for g in range(4)])
    assert open_output(honest, WIDTH, D).tolist() == MEDIANS
    cases = [(cheater, when) for cheater in range(4) for when in range(len(honest[0].sent))]
    for cheater, when in random.sample(cases, sample) if sample else cases:
        check_fault(cheater, when, name, shares, honest)


@pytest.mark.parametrize("stride", [29, pytest.param(1, marks=pytest.mark.slow)])
def test_blame_holds_with_several_blocks_in_flight(five_blocks, stride):
    shares = share_rows(VALUES, WIDTH)
    honest = run(shares=shares, keys=[bytes([g]) * 32 for g in range(4)])
    for when in range(0, len(honest[0].sent), stride):
        check_fault(when % 4, when, "middle", shares, honest)


def test_no_message_is_used_before_it_is_checked(conversion):
    """A member that computed on an altered value would send messages that depend on shares which the cheater lacks."""
    shares, keys = share_rows(VALUES, WIDTH), [bytes([g]) * 32 for g in range(4)]
    honest = run(shares=shares, keys=keys)
    for when in range(0, len(honest[1].sent), 5):
        check_fault(1, when, "middle", shares, honest)


def test_without_the_tags_an_altered_message_changes_the_result(conversion, monkeypatch):
    monkeypatch.setattr(Messenger, "_check", lambda *_: None)
    members = run(1, 1, FAULTS["middle"])
    assert all(member.error is None for member in members)
    assert any(member.result != DISTANCES for member in members)


def test_a_sender_cannot_compute_the_tag_of_its_own_data():
    for member in run():
        route = Route(0, 0, member.position, member.position ^ 1, member.position ^ 2)
        with pytest.raises(KeyError):
            member.party._messenger._tag(route, memoryview(b"data"))


def test_a_member_that_computes_on_wrong_shares_is_among_two_suspects():
    shares = share_rows(VALUES, WIDTH)
    for cheater in range(4):

        def program(member, cheater=cheater):
            own = share_rows(VALUES, WIDTH) if member.position == cheater else shares
            sum_kept(member.party, member.section(own, D, WIDTH), range(3), Middle(1), member.write)

        sets = narrow(collect(run_members(program)))
        assert sets
        assert all(cheater in suspects and len(suspects) <= 2 for suspects in sets)


@pytest.mark.parametrize("cheater", range(4))
def test_forged_evidence_never_clears_the_cheater(cheater):
    real = collect(run(cheater, 7, FAULTS["middle"]))
    claims = real[cheater].claims
    for forged in ({}, dict.fromkeys(claims, bytes(16)), {d.route: d.fingerprint for d in disputes(real)}):
        (suspects,) = narrow(real | {cheater: Evidence(None, forged)})
        assert cheater in suspects
        assert len(suspects) <= 2
    assert cheater in narrow({position: own for position, own in real.items() if position != cheater})[0]

    clean = collect(run())
    published = {(route, fingerprint) for own in clean.values() for route, fingerprint in own.claims.items()}
    for route, fingerprint in published:
        for dispute in (Dispute(route, fingerprint), Dispute(route), Dispute(route._replace(step=0), fingerprint)):
            (suspects,) = narrow(clean | {cheater: replace(clean[cheater], dispute=dispute)})
            assert cheater in suspects
            assert len(suspects) <= 2


def disputes(evidence):
    return [own.dispute for own in evidence.values() if own.dispute]


def test_evidence_stays_within_its_bound(five_blocks):
    sizes = []
    run(on_step=lambda member: sizes.append(len(member.party.collect_evidence().claims)))
    assert 0 < max(sizes) <= MAX_CLAIMS // 2


@pytest.mark.parametrize(
    "data", [b"", b"\2", b"\1", b"\0" + bytes(27), b"\0" + b"\4" * 28, bytes(MAX_EVIDENCE_BYTES + 28)], ids=len
)
def test_malformed_evidence_is_refused(data):
    with pytest.raises(ProtocolError, match="evidence"):
        Evidence.from_bytes(data)


def test_no_pad_is_used_twice(conversion, five_blocks):
    """With all shares zero and identical blocks, only the pads can make the transferred words differ."""
    members = run(shares=np.zeros_like(share_rows(VALUES, WIDTH)))
    assert all(member.error is None for member in members)
    words = np.concatenate([np.frombuffer(data[8:], np.uint64) for m in members for _, data in m.sent])
    assert len(words) > 5000
    assert len(np.unique(words)) == len(words)


@pytest.mark.parametrize("position", range(4))
def test_every_bit_that_a_member_receives_depends_on_the_key_that_it_lacks(conversion, position):
    shares, keys = share_rows(VALUES, WIDTH), [os.urandom(32) for _ in range(4)]
    views = []
    for _ in range(2):
        keys[position] = os.urandom(32)
        views.append(
            np.concatenate(
                [np.frombuffer(m[8:], np.uint64) for m in run(None, None, None, shares, keys=keys)[position].received]
            )
        )
    changed = views[0] ^ views[1]
    # The share that opens the three distances is determined by them, as are its two tags.
    assert np.count_nonzero(changed == 0) <= 3 + 2 * 2
    assert np.unpackbits(changed.view(np.uint8)).mean() == pytest.approx(0.5, abs=0.01)


def test_the_value_opened_in_the_conversion_is_uniform(monkeypatch):
    opened, reveal = {}, Party.reveal
    monkeypatch.setattr(schedule, "choose_conversion", lambda *_: SHALLOW)

    def record(position, steps):
        value = yield from steps
        opened.setdefault(position, value)
        return value

    monkeypatch.setattr(
        Party, "reveal", lambda party, *args, **options: record(party.position, reveal(party, *args, **options))
    )
    shares = share_rows(np.zeros((2, 6400), int), 4)
    run_members(lambda m: reveal_distances(m.party, m.section(shares, 6400, 4), range(2), [6400], [0]))
    assert opened[2] is opened[3] is None
    counts = np.bincount(unpack(opened[0].transpose(0, 2, 1).ravel(), 4, 12800).astype(int), minlength=16)
    assert np.abs(counts - 800).max() < 6 * 800**0.5


def test_a_member_can_cancel_before_any_step():
    def cancel(member):
        if member.position == 2 and member.party.num_steps == 5:
            raise Stopped("cancelled")

    members = run(on_step=cancel)
    assert all(isinstance(member.error, Stopped) for member in members)
    assert [member.party.num_steps for member in members] == [6, 6, 5, 6]
