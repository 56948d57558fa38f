"""Estimates of a round's traffic, without hashes, headers and framing, and of the time of the members' exchange."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from ....aggregators.geometry import Geometry
from ....aggregators.registry import aggregator_for
from ....plan import AGREEMENT, AggregatorPlan
from ..limits import DISTANCE_RULES, count_tolerated, is_weighted, opens_norms
from ..mpc.chunked_distances import list_chunks
from ..mpc.circuits import count_kept, sum_width
from ..mpc.planes import packed_bytes
from ..mpc.schedule import MESSAGE_COST_BYTES, Cost, Schedule, Scheduler, is_small, list_batches
from ..mpc.steps import Pace
from ..mpc.weighted import count_units
from ..network import TYPICAL_LINK, SiteLink
from .quantise import BUFFER_BITS, CODE_BITS, MAX_HEADROOM, MAX_PUBLIC_VALUES, PUBLIC_BITS, count_trainable_bits
from .selection import Circuit, decide, take_median, takes_median_of_buffers
from .weights import IntegerWeights, round_weights

_CONTROL_STEPS: Final = 3  # of a job: votes, confirmation and end
_TYPICAL_NOISY_BITS: Final = 9


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes per round.

    Attributes:
        site_upload: Sent by each site to the server.
        member_download: The uploads, which each member fetches from the server.
        member_sent: Sent by the busiest member to the other three. A member receives about as much.
        member_output: Sent by each member to the server.
        exchange_seconds: The time from the members' first to their last message, summed over the stages.
    """

    site_upload: int
    member_download: int
    member_sent: int
    member_output: int
    exchange_seconds: float
    num_stages: int


def estimate_traffic(
    aggregator: AggregatorPlan,
    num_sites: int,
    num_values: int,
    num_buffers: int = 0,
    num_tensors: int = 1,
    *,
    groups: Sequence[int] = (),
    link: SiteLink = TYPICAL_LINK,
    has_noise_step: bool = False,
) -> Traffic:
    """Estimate one round without failures.

    Args:
        num_buffers: The uploaded values, as in ``RoundDescriptor.buffer_sizes``.
        groups: The number of values in each group of trainable tensors, if the rule has groups.

    Raises:
        TooFewUpdates: The rule needs more sites.
    """
    uses_distances, pace = aggregator.name in DISTANCE_RULES, link.pace
    groups = [size for size in groups or [num_values] if size]
    bits, num_stages = count_trainable_bits(uses_distances), 2
    if has_noise_step and num_values <= MAX_PUBLIC_VALUES:
        bits, num_stages = PUBLIC_BITS, 1
    elif has_noise_step:
        bits = _TYPICAL_NOISY_BITS
    upload, output, first_stage, costs, converted = 0, 0, Cost(), [], []
    if num_stages == 2:
        ranges = Scheduler(num_tensors, CODE_BITS, num_sites, pace)
        first_stage = ranges.schedule_range(count_tolerated(aggregator, num_sites), MAX_HEADROOM).cost
        upload += packed_bytes(num_tensors, CODE_BITS)
    if uses_distances:
        has_origin = opens_norms(aggregator)
        num_rows = num_sites + has_origin
        for size in groups:
            chunks = list_chunks([size], [0], num_rows)
            converted.append(Scheduler(size, bits, num_rows, pace).schedule_distances(chunks, has_origin=has_origin))
        costs += _join(converted, list_batches(groups, num_rows))
    trainable, buffers = _choose_circuits(aggregator, num_sites)
    sums = []
    parts = [*((size, bits, trainable) for size in groups), (num_buffers, BUFFER_BITS, buffers)]
    for index, (size, width, circuit) in enumerate(parts):
        has_halves = uses_distances and index < len(groups)
        schedule, num_added = _schedule_circuit(circuit, size, width, pace, has_halves)
        sums.append(schedule)
        upload += packed_bytes(size, width)
        output += packed_bytes(size, sum_width(width, num_added))
    early = []
    if takes_median_of_buffers(aggregator) and is_small(num_buffers, num_sites):
        early.append(sums.pop().cost)
    costs += _join(sums, list_batches([*groups, num_buffers][: len(sums)], num_sites))
    second_stage = _overlap([Cost(sum(cost.sent for cost in costs), sum(cost.time for cost in costs)), *early])
    num_steps = num_stages * _CONTROL_STEPS + (num_stages - 1)  # opening the ranges takes one more
    time = first_stage.time + second_stage.time + num_steps * (pace.step_bytes + MESSAGE_COST_BYTES)
    sent = first_stage.sent + second_stage.sent
    return Traffic(upload, num_sites * upload, sent, output, time / link.member_rate, num_stages)


def _schedule_circuit(circuit: Circuit, size: int, width: int, pace: Pace, has_halves: bool) -> tuple[Schedule, int]:
    """Return a circuit's schedule, and the number of rows whose sum is as wide as its result."""
    if isinstance(circuit, IntegerWeights):
        scheduler = Scheduler(size, width, len(circuit.integers), pace)
        return scheduler.schedule_weighted(circuit.integers, has_halves=has_halves), count_units(circuit.integers)
    schedule = Scheduler(size, width, len(circuit.taken), pace).schedule_sum(circuit.statistic)
    return schedule, count_kept(circuit.statistic, len(circuit.taken))


def _join(schedules: Sequence[Schedule], batches: Sequence[Sequence[int]]) -> list[Cost]:
    """Return each batch's cost."""
    return [_overlap([schedules[index].cost for index in batch]) for batch in batches]


def _overlap(costs: Sequence[Cost]) -> Cost:
    """Return the cost of computations that wait together, but share the link."""
    sent = sum(cost.sent for cost in costs)
    return Cost(sent, sent + max(cost.time - cost.sent for cost in costs))


def _choose_circuits(aggregator: AggregatorPlan, num_sites: int) -> tuple[Circuit, Circuit]:
    """Return typical circuits for the trainable values and the buffers."""
    rule = aggregator_for(aggregator)
    if not is_weighted(aggregator):
        selection = decide(rule, rule, Geometry(np.zeros((num_sites + 1, num_sites + 1))))
        return selection.trainable[0], selection.buffers
    rule.require(num_sites)
    weights = round_weights(np.sqrt(np.linspace(0.3, 1, num_sites)))
    if aggregator.name == AGREEMENT:  # most sites keep the full weight
        weights = round_weights(np.append(np.ones(num_sites - 1), 0.7))
    return weights, take_median(num_sites) if takes_median_of_buffers(aggregator) else weights
