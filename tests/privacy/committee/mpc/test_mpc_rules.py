"""The engine's results against plain integer arithmetic and against the plain aggregation rules."""

from dataclasses import replace

import numpy as np
import pytest
from foedus.aggregators import rule
from foedus.aggregators.decision import Closest, Middle
from foedus.privacy.committee.mpc import schedule
from foedus.privacy.committee.mpc.channel import MAX_BUFFERED_BYTES, MAX_MESSAGE_BYTES
from foedus.privacy.committee.mpc.chunked_distances import list_chunks
from foedus.privacy.committee.mpc.circuits import DEEP, SHALLOW
from foedus.privacy.committee.mpc.evaluate import (
    count_kept,
    find_ranges,
    reveal_distances,
    sum_kept,
    sum_width,
)
from foedus.privacy.committee.mpc.steps import BLOCKS_IN_FLIGHT
from foedus.privacy.committee.network import TYPICAL_LINK
from four_parties import open_output, run_members, share_rows


def draw_values(n, d, width):
    """Columns in turn: uniform, near the middle with many ties, and at the ends of the range."""
    rng, top = np.random.default_rng([n, d, width]), 2**width - 1
    values = rng.integers(0, top + 1, (n, d))
    values[:, 1::3] = top // 2 + rng.integers(-2, 4, values[:, 1::3].shape)
    values[:, 2::3] = rng.choice([0, 1, top - 1, top], values[:, 2::3].shape)
    values[:, 0] = top
    return values


def run_sum(values, width, statistic, rows=None):
    shares, d, rows = share_rows(values, width), values.shape[1], rows or range(len(values))
    members = run_members(lambda m: sum_kept(m.party, m.section(shares, d, width), rows, statistic, m.write))
    return open_output(members, sum_width(width, count_kept(statistic, len(rows))), d).tolist(), members


def expected_sums(values, statistic):
    sums = []
    for column in map(sorted, values.T.tolist()):
        n = len(column)
        if isinstance(statistic, Middle):
            sums.append(sum(column[statistic.drop : n - statistic.drop]))
        else:
            middle = column[(n - 1) // 2] + column[n // 2]
            sums.append(sum(sorted(column, key=lambda value: (abs(2 * value - middle), value))[: statistic.count]))
    return sums


def expected_distances(values, sizes, shifts):
    weights = np.repeat(np.array([4**shift for shift in shifts], object), sizes)
    rows = values.astype(object)
    return [[int(((a - b) ** 2 * weights).sum()) % 2**64 for b in rows] for a in rows]


@pytest.fixture(params=["shallow", "deep"])
def depth(request, monkeypatch):
    shapes = [SHALLOW] if request.param == "shallow" else []  # DEEP is always an option
    choose = schedule.Scheduler._choose

    def choose_shape(scheduler, list_steps, _, *rest):
        return replace(choose(scheduler, list_steps, shapes, *rest), shape=(*shapes, DEEP)[0])

    monkeypatch.setattr(schedule.Scheduler, "_choose", choose_shape)


@pytest.mark.parametrize(
    ("n", "width", "statistic"),
    [
        (1, 16, Middle(0)),
        (2, 16, Middle(0)),
        (3, 8, Middle(1)),
        (4, 32, Middle(1)),
        (7, 16, Middle(1)),
        (9, 8, Middle(0)),
        (3, 16, Closest(1)),
        (4, 8, Closest(1)),
        (5, 16, Closest(3)),
        (6, 8, Closest(2)),
    ],
    ids=str,
)
def test_sums_equal_integer_arithmetic(n, width, statistic, depth):
    values = draw_values(n, 200, width)
    assert run_sum(values, width, statistic)[0] == expected_sums(values, statistic)


@pytest.mark.slow
@pytest.mark.parametrize("n", [*range(2, 14), 20, 33, 100])
def test_sums_equal_the_plain_rules(n, depth):
    values = draw_values(n, 300, 16)
    for f in range((n + 1) // 2) if n < 14 else (1, 3, n // 4, (n - 1) // 2):
        for name, statistic in (("trimmed-mean", Middle(f)), ("meamed", Closest(n - f)), (None, Closest(n - 2 * f))):
            sums, _ = run_sum(values, 16, statistic)
            assert sums == expected_sums(values, statistic)
            if name:
                means = (np.array(sums) / count_kept(statistic, n)).astype(np.float32)
                assert np.array_equal(means, rule(name, f=f)(values.astype(np.float32)).update_D)


def test_only_the_selected_rows_are_summed():
    values = draw_values(7, 14, 16)
    assert run_sum(values, 16, Middle(0), [1, 4, 6])[0] == values[[1, 4, 6]].sum(axis=0).tolist()


@pytest.mark.parametrize(
    ("n", "rank", "headroom"),
    [(2, 0, 1), (3, 1, 1), (7, 1, 3), (8, 3, 0), pytest.param(100, 10, 2, marks=pytest.mark.slow)],
)
def test_ranges_give_the_ranked_value_and_the_saturation_bits(n, rank, headroom):
    values = draw_values(n, 1000, 8)
    shares, ordered = share_rows(values, 8), np.sort(values, axis=0)
    members = run_members(lambda m: find_ranges(m.party, m.section(shares, 1000, 8), range(n), rank, headroom, m.write))
    expected = ordered[-1 - rank] + sum((ordered[-1] > ordered[-1 - rank] + h) << 8 + h for h in range(headroom + 1))
    assert open_output(members, 9 + headroom, 1000).tolist() == expected.tolist()
    assert members[0].round_trips <= (40 if n <= 8 else 150)


@pytest.mark.parametrize(
    ("n", "width"), [(2, 8), (5, 16), (3, 32), pytest.param(100, 16, marks=pytest.mark.slow)], ids=str
)
def test_distances_are_exact_and_ignore_the_padding(n, width, depth):
    sizes, shifts = [1, 70, 0, 3, 60], [12, 0, 5, 3, 1]
    values = draw_values(n, 192, width)
    shares = share_rows(values, width)
    members = run_members(lambda m: reveal_distances(m.party, m.section(shares, 134, width), range(n), sizes, shifts))
    expected = expected_distances(values[:, :134], sizes, shifts)
    assert all(member.result.tolist() == expected for member in members)


def test_many_blocks_overlap_and_keep_their_order(monkeypatch):
    values = draw_values(3, 64 * 11 + 5, 8)
    single = run_sum(values, 8, Middle(1))[1][0].round_trips
    for name in ("BLOCK_BYTES", "INTEGER_BLOCK_BYTES"):
        monkeypatch.setattr(schedule, name, 1)
    monkeypatch.setattr(schedule.Scheduler, "_list_in_flight", lambda _: (BLOCKS_IN_FLIGHT,))
    sums, members = run_sum(values, 8, Middle(1))
    assert sums == expected_sums(values, Middle(1))
    assert len(members[0].output) == 12
    assert members[0].round_trips <= 12 // BLOCKS_IN_FLIGHT * single

    shares, sizes, shifts = share_rows(values, 8), [100, 9, 600], [2, 7, 0]
    members = run_members(lambda m: reveal_distances(m.party, m.section(shares, 709, 8), range(3), sizes, shifts))
    assert members[0].result.tolist() == expected_distances(values, sizes, shifts)


def test_an_empty_section_sends_nothing():
    members = run_members(lambda m: sum_kept(m.party, m.section(None, 0, 32), range(3), Middle(1), m.write))
    assert [(member.error, member.sent, member.output) for member in members] == [(None, [], [])] * 4


def test_a_small_model_takes_few_round_trips():
    assert run_sum(draw_values(7, 14, 16), 16, Middle(1))[1][0].round_trips <= 45


@pytest.mark.slow
def test_traffic_matches_the_estimates_and_the_limits_of_the_channel():
    d = 1_400_000  # nearly the largest blocks of seven rows
    values = draw_values(7, d, 16)
    sums, members = run_sum(values, 16, Middle(1))
    assert sums == np.sort(values, axis=0)[1:-1].sum(axis=0).tolist()
    busiest = max(member.party.bytes_sent for member in members)
    assert busiest == pytest.approx(
        schedule.Scheduler(d, 16, 7, TYPICAL_LINK.pace).schedule_sum(Middle(1)).cost.sent, rel=0.01
    )
    assert busiest < 70 * d
    largest = max(len(data) for member in members for _, data in member.sent)
    assert largest <= min(MAX_MESSAGE_BYTES, MAX_BUFFERED_BYTES // (2 * BLOCKS_IN_FLIGHT)) // 2

    d, shares = 200_000, share_rows(values[:, :200_000], 16)
    members = run_members(lambda m: reveal_distances(m.party, m.section(shares, d, 16), range(7), [d], [0]))
    assert members[0].result.tolist() == ((values[:, None, :d] - values[:, :d]) ** 2).sum(axis=2).tolist()
    busiest = max(member.party.bytes_sent for member in members)
    estimate = schedule.Scheduler(d, 16, 7, TYPICAL_LINK.pace).schedule_distances(list_chunks([d], [0], 7))
    assert busiest == pytest.approx(estimate.cost.sent, rel=0.01)
