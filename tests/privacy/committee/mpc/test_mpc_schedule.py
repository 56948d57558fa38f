"""Circuits that fit the network: equal results in every shape, fewer round trips, and bounded messages."""

import numpy as np
import pytest
from foedus.aggregators.decision import Closest, Middle
from foedus.privacy.committee.mpc import schedule
from foedus.privacy.committee.mpc.blame import MAX_CLAIMS, Evidence, narrow
from foedus.privacy.committee.mpc.channel import MAX_MESSAGE_BYTES, Conflict
from foedus.privacy.committee.mpc.circuits import DEEP, Circuits
from foedus.privacy.committee.mpc.evaluate import start_sum, sum_kept
from foedus.privacy.committee.mpc.planes import pack, to_values
from foedus.privacy.committee.mpc.schedule import Scheduler
from foedus.privacy.committee.mpc.steps import Pace, finish, gather
from foedus.privacy.committee.network import SiteLink
from four_parties import open_output, run_members, share_rows

WIDE_AREA = SiteLink(100e6 / 8, 0.04).pace


def multiply(x, y):
    yield
    return x & y


@pytest.mark.parametrize("shape", schedule._RANKED_SHAPES + schedule._SORTING_SHAPES, ids=str)
def test_every_shape_equals_sorting(shape):
    circuits = Circuits(multiply, ~np.zeros(1, np.uint64), shape)
    for n, width in [(2, 2), (3, 7), (4, 17), (5, 16), (6, 24), (7, 32), (10, 9), (17, 5)]:
        values = np.random.default_rng(n).integers(0, 2**width, (n, 128))
        values[:, ::2] &= 3 | 1 << width - 1  # ties, and differences in the lowest segment only
        planes = np.stack([pack(row, width).reshape(-1, width).T for row in values])[None]
        ordered, f = np.sort(values, axis=0), (n - 1) // 3 or (n - 1) // 2
        trimmed = to_values(finish(circuits.sum_kept(planes.copy(), Middle(f)))[0])
        assert np.array_equal(trimmed, ordered[f : n - f].sum(axis=0))
        order = np.argsort(np.abs(ordered - np.median(values, axis=0)), axis=0, kind="stable")
        closest = to_values(finish(circuits.sum_kept(planes.copy(), Closest(n - f)))[0])
        assert np.array_equal(closest, np.take_along_axis(ordered, order[: n - f], axis=0).sum(axis=0))
        excess = sum((ordered[-1] > ordered[-1 - f] + h) << width + h for h in range(4))
        assert np.array_equal(to_values(finish(circuits.find_range(planes, f, 3))[0]), ordered[-1 - f] + excess)


def test_a_long_link_gets_few_round_trips_and_a_narrow_one_little_traffic():
    values = np.random.default_rng(0).integers(0, 2**16, (5, 20_000))
    shares = share_rows(values, 16)

    def run(pace):
        members = run_members(
            lambda m: sum_kept(m.party, m.section(shares, 20_000, 16), range(5), Middle(1), m.write),
            pace=pace,
        )
        assert np.array_equal(open_output(members, 18, 20_000), np.sort(values, axis=0)[1:-1].sum(axis=0))
        estimate = Scheduler(20_000, 16, 5, pace).schedule_sum(Middle(1)).cost.sent
        assert members[0].party.bytes_sent == pytest.approx(estimate, rel=0.02)
        return members[0].round_trips, estimate

    (few, much), (many, little) = run(WIDE_AREA), run(SiteLink(1e6 / 8, 0.01).pace)
    assert few <= 16 < many / 2
    assert little < much / 2


def test_the_members_receive_equal_amounts():
    shares = share_rows(np.zeros((5, 64_000), int), 16)
    members = run_members(
        lambda m: sum_kept(m.party, m.section(shares, 64_000, 16), range(5), Middle(1), m.write), pace=WIDE_AREA
    )
    received = [sum(map(len, member.received)) for member in members]
    assert max(received) < 1.02 * min(received)


@pytest.mark.parametrize("num_values", [10**4, 10**6, 25 * 10**6])
@pytest.mark.parametrize("width", [2, 16])
def test_no_claimed_latency_makes_a_step_too_large(num_values, width):
    found = Scheduler(num_values, width, 7, Pace(2**32 - 1)).schedule_sum(Middle(1))
    bits = max(schedule._list_sum_steps(7, width, Middle(1), found.shape))
    assert found.num_in_flight * len(found.blocks[0]) * 8 * bits / 4 < MAX_MESSAGE_BYTES / 2


def test_only_distant_members_keep_four_blocks_in_flight():
    paces = WIDE_AREA, SiteLink(1e9, 0.005).pace
    assert [Scheduler(10**6, 16, 5, pace).schedule_sum(Middle(1)).num_in_flight for pace in paces] == [4, 2]


def test_a_large_model_keeps_the_circuits_with_the_least_traffic():
    assert Scheduler(25 * 10**6, 16, 5, WIDE_AREA).schedule_sum(Middle(1)).shape == DEEP


@pytest.mark.adversarial
def test_checks_and_blame_hold_with_the_most_computations_in_flight():
    shares, keys = share_rows(np.arange(3 * 64).reshape(3, 64) % 7, 3), [bytes([g]) * 32 for g in range(4)]

    def program(member):
        section = member.section(shares, 64, 3)
        finish(gather([start_sum(member.party, section, range(3), Middle(k % 2), member.write) for k in range(7)]))

    honest = run_members(program, keys=keys, pace=WIDE_AREA)
    for when in range(0, len(honest[0].sent), 13):
        cheater = when % 4

        def tamper(sender, receiver, index, data, fault=(cheater, when)):
            return data[:-1] + bytes([data[-1] ^ 1]) if (sender, index) == fault else data

        members = run_members(program, tamper, keys, pace=WIDE_AREA)
        victim = members[members[cheater].sent[when][0]]
        assert isinstance(victim.error, Conflict)
        assert victim.sent == honest[victim.position].sent[: len(victim.sent)]
        evidence = {m.position: Evidence.from_bytes(m.party.collect_evidence().to_bytes()) for m in members}
        assert max(len(one.claims) for one in evidence.values()) < MAX_CLAIMS
        assert narrow(evidence) == [{cheater, victim.position}]
