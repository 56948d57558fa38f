"""Result rows for the committee, beside the numpy baseline and the plain rule.

Shape suffixes: N sites, D values.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt
from foedus.aggregators.registry import aggregator_for
from foedus.plan import AggregatorPlan
from foedus.tests.support.local_committee import aggregate_locally

from .committee_baseline import run_baseline, upload
from .committee_members import run_round
from .processes import make_pool
from .report import make_row
from .timing import time_interleaved

RULES = ("trimmed-mean", "bulyan")
SITES = 7
ROUND_TRIP_SECONDS = 0.05
# The baseline's fixed range, in standard deviations of the updates.
BASELINE_SCALE = 2**15 / 8

Row = dict[str, Any]


def measure_committee(d: int, repeats: int, growth: Sequence[int]) -> Iterator[Row]:
    """Measure costs and latency at ``d`` values, memory at 10·d, and growth with the number of sites at d / 10."""
    for rule in RULES:
        yield _compare(rule, SITES, d, repeats)
        yield _measure_latency(rule, d)
        yield _measure_once(rule, SITES, 10 * d)
        yield from (_measure_once(rule, n, d // 10) for n in growth)


def _compare(rule: str, n: int, d: int, repeats: int) -> Row:
    """Interleave the committee in threads, the baseline in threads, and the committee over links, after a warm-up."""
    plan, updates_ND = AggregatorPlan(name=rule, f=1), _draw_updates(n, d)
    with _start_processes(6) as (threads, baselines, *members):
        runs = [
            (
                threads.submit(_time_in_threads, plan, n, d).result(),
                baselines.submit(_time_baseline, rule, n, d).result(),
                run_round(members, plan, updates_ND),
            )
            for _ in range(1 + repeats)
        ][1:]
    seconds, limit, linked_seconds = (
        statistics.median(column) for column in zip(*((a, b[0], c.cpu_seconds) for a, b, c in runs), strict=True)
    )
    aggregator, (_, (_, baseline_bytes), linked) = aggregator_for(plan), runs[-1]
    plain_seconds = time_interleaved({"plain": lambda: aggregator(updates_ND)}, repeats)["plain"].cpu
    return make_row(f"committee: {rule}, {n} sites, {d:g} values", seconds, limit, peak_mb=linked.peak_mb) | {
        "linked_seconds": linked_seconds,
        "linked_ratio_to_limit": linked_seconds / limit,
        "ratio_to_plain": seconds / plain_seconds,
        "bytes_per_value": linked.sent_bytes / d,
        "limit_bytes_per_value": baseline_bytes / d,
        "upload_ratio_to_plain": linked.upload_bytes / updates_ND[0].nbytes,
        "relative_error": _relative_error(linked.update_D, aggregator(updates_ND).update_D),
    }


def _measure_latency(rule: str, d: int) -> Row:
    """Delay every frame by a whole round trip, as the relay does: from a member to the server, and on to its peer."""
    plan, updates_ND = AggregatorPlan(name=rule, f=1), _draw_updates(SITES, d)
    with _start_processes(4) as members:
        run_round(members, plan, _draw_updates(SITES, 64))  # starts the processes
        near, far = (run_round(members, plan, updates_ND, delay) for delay in (0, ROUND_TRIP_SECONDS))
    row = make_row(f"committee: {rule}, {ROUND_TRIP_SECONDS * 1000:g} ms round trip", far.wall_seconds)
    return row | {"added_seconds": far.wall_seconds - near.wall_seconds}


def _measure_once(rule: str, n: int, d: int) -> Row:
    with _start_processes(4) as members:
        cost = run_round(members, AggregatorPlan(name=rule, f=1), _draw_updates(n, d))
    row = make_row(f"committee: {rule}, {n} sites, {d:g} values", peak_mb=cost.peak_mb)
    return row | {"linked_seconds": cost.cpu_seconds, "bytes_per_value": cost.sent_bytes / d}


def _time_in_threads(plan: AggregatorPlan, n: int, d: int) -> float:
    return max(aggregate_locally(plan, _draw_updates(n, d)).cpu_seconds)


def _time_baseline(rule: str, n: int, d: int) -> tuple[float, int]:
    """Return the CPU time and the traffic of the baseline's busiest member, after checking its result."""
    values_ND = np.rint(_draw_updates(n, d) * BASELINE_SCALE + 2**15).astype(np.uint16)
    run = run_baseline([upload(values_D) for values_D in values_ND], rule, 1)
    expected_D = aggregator_for(AggregatorPlan(name=rule, f=1))(values_ND.astype(np.float32)).update_D
    assert np.array_equal(run.mean_D[:d].astype(np.float32), expected_D)
    return run.cpu_seconds, run.sent_bytes


@lru_cache(maxsize=1)
def _draw_updates(n: int, d: int) -> npt.NDArray[np.float32]:
    """Draw normal updates whose scales differ enough for rounding not to change a selection."""
    scales_N = np.linspace(0.5, 1, n, dtype=np.float32)
    return np.random.default_rng(0).standard_normal((n, d), np.float32) * scales_N[:, None]


def _relative_error(result_D: npt.NDArray[np.float32], expected_D: npt.NDArray[np.float32]) -> float:
    return float(np.linalg.norm(result_D - expected_D) / np.linalg.norm(expected_D))


@contextmanager
def _start_processes(count: int) -> Iterator[list[ProcessPoolExecutor]]:
    with ExitStack() as stack:
        yield [stack.enter_context(make_pool(1)) for _ in range(count)]
