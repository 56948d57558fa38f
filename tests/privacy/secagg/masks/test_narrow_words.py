"""Sessions that agree on ranges, against float64 FedAvg, with dropouts and with a server that deviates."""

import hashlib
from dataclasses import replace

import numpy as np
import pytest
from foedus.privacy.secagg.client.masking import mask
from foedus.privacy.secagg.client.member import BufferedUpdate
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage
from foedus.privacy.secagg.crypto.keys import generate_secret
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.parameters.descriptor import SessionDescriptor
from foedus.privacy.secagg.parameters.fixed_point import Limit
from foedus.privacy.secagg.planning.session import build_session
from foedus.privacy.secagg.protocol.messages import encode_signed_list, frame, read_messages, unframe
from foedus.privacy.secagg.protocol.ranges import count_votes, encode_ranges
from foedus.privacy.secagg.protocol.vectors import decode_vector, encode_vector, find_exponents
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secagg.server.unmasking import UnmaskedSum
from foedus.server.monitoring.notice_sources.precision import check_sum
from plain_runs import plain_plan
from secagg.masked_sessions import CONFIG, LAYOUT, MODEL, federation, local, server

SIZES = (70_001, 1, 300, 0, 2_000)
ENDS = np.cumsum(SIZES)[:-1]


def make_plan(n=6, **keys):
    values = {
        "name": "p",
        "task": "t",
        "rounds": 9,
        "training": {"steps": 1},
        "protection": "masks",
        "cohort": {"minimum": n, "quorum": 5},
    }
    return plain_plan(**values | keys)


def describe(made, plan, sizes=SIZES, **changes):
    return build_session(
        plan,
        quorum=5,
        run="spring",
        round=3,
        attempt=1,
        roster=made.roster,
        participants=made.ids,
        num_coordinates=sum(sizes),
        tensor_sizes=sizes,
        layout_digest=LAYOUT,
        model_digest=MODEL,
        config_digest=CONFIG,
        **changes,
    )


class Round:
    """A session of six sites of which one may drop out, advanced phase by phase."""

    def __init__(self, scales=(1e-2, 1e-9, 1e2, 1, 1e-6), weights=(1, 40, 700, 9_000, 3, 10**7), policy=None, **keys):
        made, rng = federation(6), np.random.default_rng(0)
        self.plan, self.ids = make_plan(**keys), made.ids
        self.session = describe(made, self.plan)
        self.talk = server(made, self.session, policy=policy, weights=dict(zip(made.ids, weights, strict=True)))
        scales_D = np.repeat(scales, SIZES)
        self.talk.updates = {id: (rng.standard_t(3, sum(SIZES)) * scales_D).astype("float32") for id in made.ids}
        self.talk.offer()
        self.talk.send()
        self.talk.send()

    def report(self, absent=()):
        for id in self.ids:
            if id not in absent:
                self.talk.take(self.talk.sites[id].mask(self.talk.updates[id], self.talk.weights[id]))

    def finish(self, absent=()):
        """Upload, acknowledge and unmask."""
        self.talk.mask([*absent, *(id for id in self.ids if id not in self.talk.outbox)])
        self.talk.send()
        self.talk.send()
        assert not self.talk.refusals
        return self.talk.result()

    def run(self, untrained=(), not_voting=(), not_uploading=()):
        self.report(untrained)
        self.talk.send(not_voting)
        self.talk.send()
        return self.finish(not_uploading)

    def find_errors(self, total):
        """Return each non-empty tensor's relative error."""
        updates, weights = ([table[id] for id in total.survivors] for table in (self.talk.updates, self.talk.weights))
        expected_D = np.average(np.array(updates, float), 0, weights)
        pairs = zip(np.split(total.mean_D(), ENDS), np.split(expected_D, ENDS), strict=True)
        return [np.linalg.norm(found - wanted) / (np.linalg.norm(wanted) or 1) for found, wanted in pairs if len(found)]

    def list_notices(self, total):
        norm = float(np.linalg.norm(total.mean_D()))
        return [notice.code for notice in check_sum(self.plan, self.session, total, norm)]


@pytest.mark.parametrize("scales", [(1e-2, 1e-9, 1e2, 1, 1e-6), (1e-6, 0, 1e-6, 0, 0), (3, 3, 3, 3, 3)])
@pytest.mark.parametrize("weights", [(1,) * 6, (1, 40, 700, 9_000, 3, 10**7)])
def test_every_tensor_is_as_precise_as_float32_in_four_bytes_per_value(scales, weights):
    round = Round(scales, weights)
    total = round.run()
    assert max(round.find_errors(total)) < 3e-6
    assert total.total_weight == sum(weights)
    assert round.list_notices(total) == []
    assert {words.nbytes for words in round.talk.rows.values()} == {4 * sum(SIZES) + 64}


def test_the_server_learns_the_largest_exponents_and_not_how_many_sites_reach_them():
    round = Round(weights=(1,) * 6)
    round.report()
    round.talk.send()
    votes = [SignedMessage.from_bytes(site.sent[-1]).body for site in round.talk.sites.values()]
    peaks_T = np.max([[abs(t).max(initial=0) for t in np.split(u, ENDS)] for u in round.talk.updates.values()], 0)
    assert count_votes(votes) == tuple(np.ceil(np.log2(np.maximum(peaks_T, 2.0**-48))))
    words = np.array([np.frombuffer(vote, "<u4") for vote in votes])
    assert words.all()
    assert words[1:].sum(0, dtype="uint32").all()  # a part of the votes shows nothing
    total = words.sum(0, dtype="uint32")
    assert total[total != 0].mean() == pytest.approx(2**31, rel=0.15)


@pytest.mark.parametrize(("phase", "is_narrow"), [("untrained", True), ("not_voting", False), ("not_uploading", True)])
def test_a_dropout_in_any_phase_leaves_the_mean_of_the_others(phase, is_narrow):
    round = Round((1e-2, 1e-3, 1, 1, 1e-4), (500, 40, 700, 9_000, 3, 80))
    total = round.run(**{phase: round.ids[3:4]})
    assert total.survivors == round.ids[:3] + round.ids[4:]
    assert bool(total.ranges) == is_narrow
    assert max(round.find_errors(total)) < 1e-5
    assert round.list_notices(total) == []


def test_precision_that_is_lost_to_a_far_larger_dropout_is_reported():
    round = Round(weights=(1, 1, 1, 1, 1, 10**7))
    total = round.run(not_uploading=round.ids[5:])
    assert max(round.find_errors(total)) > 0.01
    assert round.list_notices(total) == ["secagg_rounding"]


def test_a_site_with_a_zero_tensor_does_not_cost_the_others_precision():
    round = Round()
    round.talk.updates[round.ids[5]][: SIZES[0]] = 0
    assert max(round.find_errors(round.run())) < 3e-6


def test_a_site_that_withholds_its_ranges_makes_the_round_wide():
    round = Round(policy=SumPolicy(shares_ranges=False), compression={"name": "int8"})
    round.report()
    round.talk.send()
    votes = [np.frombuffer(SignedMessage.from_bytes(one.sent[-1]).body, "<u4") for one in round.talk.sites.values()]
    assert np.sum(votes, 0, dtype="uint32").all()
    round.talk.send()
    total = round.finish()
    assert total.ranges == ()
    assert round.find_errors(total)[0] < 1e-6
    assert round.list_notices(total) == ["secagg_uncompressed"]


@pytest.mark.parametrize(("codec", "width", "error"), [("bf16", 2, 0.01), ("int8", 1, 0.6)])
def test_compression_selects_smaller_words(codec, width, error):
    round = Round(weights=(5,) * 6, compression={"name": codec})
    for id, update_D in round.talk.updates.items():
        round.talk.updates[id] = np.random.default_rng(id[0]).normal(0, 0.01, len(update_D)).astype("float32")
    total = round.run()
    assert round.find_errors(total)[0] < error
    assert round.list_notices(total) == []
    assert 0 <= round.talk.rows[round.ids[0]].nbytes - width * sum(SIZES) - 64 < 8


def test_compression_that_leaves_mostly_rounding_error_is_reported():
    round = Round(scales=(1e-3,) * 5, weights=(5,) * 6, compression={"name": "int8"})
    round.talk.updates[round.ids[0]][7] = 0.3
    total = round.run()
    assert round.find_errors(total)[0] > 1
    assert round.list_notices(total) == ["secagg_rounding"]


@pytest.mark.parametrize(("outlier", "notices"), [(0.0, []), (0.3, ["secagg_rounding"])])
def test_an_outlier_that_costs_its_tensor_the_precision_is_reported(outlier, notices):
    made, plan = federation(6), make_plan(compression={"name": "int8"})
    session, rng = describe(made, plan, (200_000,)), np.random.default_rng(0)
    updates_ND = rng.normal(1e-3, 1e-3, (6, 200_000)).astype("float32")
    updates_ND[:, 7] += outlier
    ranges, sum_D = max(find_exponents(session, update_D) for update_D in updates_ND), 0
    for update_D in updates_ND:
        words = encode_vector(session, update_D, generate_secret(), ranges=ranges, residual_D=np.zeros_like(update_D))
        steps_D, trailer = decode_vector(session, words, ranges)
        sum_D += steps_D
    total = UnmaskedSum(sum_D, 6, session.scale, made.ids, (), trailer, ranges)
    expected_D = updates_ND.mean(0)
    assert (np.linalg.norm(total.mean_D() - expected_D) > 0.7 * np.linalg.norm(expected_D)) == bool(notices)
    assert [notice.code for notice in check_sum(plan, session, total, np.linalg.norm(total.mean_D()))] == notices


@pytest.mark.parametrize("codec", [None, "bf16", "int8"])
@pytest.mark.parametrize("n", [5, 8, 18, 19, 256])
def test_sites_at_the_end_of_their_range_cannot_overflow_the_sum(codec, n):
    plan = make_plan(n, **({"compression": {"name": codec}} if codec else {}))
    session = describe(federation(n), plan, (70_000,))
    update_D = np.resize(np.float32([0.33333331, -0.33333331]), 70_000)
    for ranges, is_reduced in ((find_exponents(session, update_D, 3), False), ((-20,), True)):
        words = encode_vector(session, update_D, generate_secret(), weight=3, ranges=ranges)
        steps = words.view(f"<i{session.narrow.bits // 8}")[:70_000].astype(int)
        assert 7 <= abs(steps).max() <= (2 ** (session.narrow.bits - 1) - 1) / n
        assert (np.sign(steps) == np.sign(update_D)).all()
        assert (Limit.RANGE in decode_vector(session, words, ranges)[1].limits) == is_reduced


def test_error_feedback_keeps_the_total_within_one_step():
    session = describe(federation(6), make_plan(compression={"name": "int8"}), (5_000,))
    rng, residual_D, totals = np.random.default_rng(0), np.zeros(5_000, "float32"), np.zeros((3, 5_000))
    for _ in range(100):
        update_D = rng.uniform(-0.01, 0.01, 5_000).astype("float32")
        for row, residual in enumerate((residual_D, None)):
            ranges = find_exponents(session, update_D, 70, residual_D=residual)
            words = encode_vector(session, update_D, generate_secret(), weight=70, ranges=ranges, residual_D=residual)
            totals[row] += decode_vector(session, words, ranges)[0] / session.scale
        totals[2] += 70 * update_D.astype(float)
    step = 1 / 21  # the range is ±1, and each of six sites has 127 // 6 steps
    assert abs(totals[0] - totals[2]).max() < 1.001 * step
    assert abs(totals[1] - totals[2]).max() > 10 * step


def test_sites_with_error_feedback_still_hide_the_others_under_coarse_ranges():
    session = describe(federation(6), make_plan(compression={"name": "int8"}), (50_000,))
    update_D = np.random.default_rng(0).normal(0, 0.01, 50_000).astype("float32")
    counts = [
        np.count_nonzero(
            encode_vector(session, update_D, generate_secret(), ranges=(1,), residual_D=residual).view("i1")
        )
        for residual in (None, np.zeros(50_000, "float32"))
    ]
    assert counts[1] == pytest.approx(counts[0], rel=0.1)
    assert counts[0] > 3_000


def test_ranges_that_single_out_a_site_give_the_server_only_noise():
    round = Round(weights=(1,) * 6, scales=(1e-2,) * 5)
    round.report()
    round.talk.send()
    victim, talk = round.ids[0], round.talk
    talk.outbox = talk.collection.close()
    coarse = frame(Kind.RANGES, round.session.sid, encode_ranges((46,) * len(SIZES)))
    for id, message in talk.outbox.items():
        talk.sites[id].receive(message if id == victim else coarse)
    for id, site in talk.sites.items():
        reply = site.mask(talk.updates[id], 1)
        digest = hashlib.sha256(site.words.data).digest()
        assert talk.collection.receive(reply, words_digest=digest, num_bytes=site.words.nbytes) is None
        talk.rows[id] = site.words
    talk.send()
    talk.send()
    assert abs(np.corrcoef(talk.result().sum_D, talk.updates[victim])[0, 1]) < 0.02


def test_a_site_votes_once_and_only_among_enough_sites():
    round = Round()
    round.report()
    (first, second, *_), message = round.talk.sites.values(), round.talk.collection.close()[round.ids[0]]
    ready = read_messages(unframe(message)[2], "a test")
    five, four = (frame(Kind.READY_LIST, round.session.sid, encode_signed_list(ready[:n])) for n in (5, 4))
    assert first.receive(message) == first.receive(message) is not None
    assert first.receive(five) is None
    assert second.receive(four) is None
    assert (first.refusal.code, second.refusal.code) == ("bad-message", "too-few")
    assert first.state.exponents == second.state.exponents == ()


def test_a_site_does_not_vote_among_sites_that_staleness_discounts():
    made = federation(8)
    session = replace(describe(made, make_plan(8)), staleness=(1024, 1, 1, 1, 1, 1024, 1024, 1024))
    session = replace(session, colluders=1, threshold=5, min_sites=5, min_survivors=5, weighted=False)
    talk = server(made, session, policy=SumPolicy(mixed_models=True, colluding_percent=0))
    for site in talk.sites.values():
        talk.take(site.join(talk.collection.offer(), local(session, prepared=BufferedUpdate(MODEL, 1024))))
    talk.send()
    talk.send()
    for id in made.ids[:5]:
        talk.take(talk.sites[id].mask(talk.updates[id]))
    talk.send()
    assert talk.sites[made.ids[0]].refusal.code == "selection-too-small"


def test_a_site_that_withholds_its_ranges_accepts_none():
    round = Round(policy=SumPolicy(shares_ranges=False))
    round.report()
    round.talk.send()
    site = round.talk.sites[round.ids[0]]
    site.receive(frame(Kind.RANGES, round.session.sid, encode_ranges((0,) * len(SIZES))))
    assert (site.state.stage, site.refusal.code) == (Stage.ENDED, "policy")


def test_ranges_can_be_withheld_until_the_vote():
    round = Round()
    round.report()
    site = round.talk.sites[round.ids[0]]
    site.member = replace(site.member, policy=SumPolicy(shares_ranges=False))
    round.talk.send()
    round.talk.send()
    assert round.finish().ranges == ()


def test_votes_for_different_lists_do_not_cancel():
    round = Round()
    round.report()
    message = round.talk.collection.close()[round.ids[0]]
    ready = read_messages(unframe(message)[2], "a test")
    five = frame(Kind.READY_LIST, round.session.sid, encode_signed_list(ready[:5]))
    replies = [site.receive(five if id == round.ids[0] else message) for id, site in round.talk.sites.items()]
    votes = [np.frombuffer(SignedMessage.from_bytes(reply).body, "<u4") for reply in replies]
    assert np.sum(votes, 0, dtype="uint32").all()


def test_a_site_refuses_tensors_of_the_servers_choice():
    made = federation(6)
    session = describe(made, make_plan())
    aimed = replace(session, narrow=replace(session.narrow, tensor_sizes=(5, 1, sum(SIZES) - 6)))
    talk = server(made, aimed)
    talk.offer(known=local(session))
    assert not talk.collection.keys
    assert "other tensors" in talk.sites[made.ids[0]].refusal.reason


def test_a_site_masks_only_after_the_ranges_and_then_repeats_its_vector():
    round = Round()
    site, update_D = round.talk.sites[round.ids[0]], round.talk.updates[round.ids[0]]
    round.report()
    assert (site.state.stage, round.talk.collection.phase) == (Stage.READY, MaskingPhase.READY)
    assert mask(site.state, update_D, site.member, weight=1).words is None
    round.talk.send()
    round.talk.send()
    assert site.mask(update_D, 1) == site.mask(update_D, 1)


def test_narrow_words_are_offered_only_where_they_help():
    made, plan = federation(6), make_plan()
    session = describe(made, plan)
    assert SessionDescriptor.from_bytes(session.to_bytes()) == session
    assert describe(made, plan, (10_000,)).narrow is None
    assert describe(made, plan, (20,) * 8_000).narrow is None
    assert describe(federation(200), make_plan(200), (10**8,)).narrow is None  # 32 bits could miss 1%
