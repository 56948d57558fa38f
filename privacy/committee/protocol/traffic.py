"""Estimates of a round's traffic, without hashes, headers and framing."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ....aggregators.decision import Coordinatewise, Middle
from ....aggregators.geometry import Geometry
from ....aggregators.registry import aggregator_for
from ....plan import AggregatorPlan
from ..limits import DISTANCE_RULES, is_weighted, opens_norms
from ..mpc.evaluate import count_kept, estimate_distance_bytes, estimate_sum_bytes, estimate_weighted_bytes, sum_width
from ..mpc.planes import packed_bytes
from ..mpc.weighted import count_units
from .quantise import BUFFER_BITS, CODE_BITS, DISTANCE_BITS, count_trainable_bits
from .selection import Circuit, decide
from .weights import IntegerWeights, round_weights


@dataclass(frozen=True, slots=True)
class Traffic:
    """Bytes per round.

    Attributes:
        site_upload: Sent by each site to the server.
        member_download: The uploads, which each member fetches from the server.
        member_sent: Sent by the busiest member to the other three. A member receives about as much.
        member_output: Sent by each member to the server.
    """

    site_upload: int
    member_download: int
    member_sent: int
    member_output: int


def estimate_traffic(
    aggregator: AggregatorPlan, num_sites: int, num_values: int, num_buffers: int = 0, num_tensors: int = 1
) -> Traffic:
    """Estimate one round without failures. The members' traffic omits stage RANGES, which is small.

    A weighted rule is assumed to give every site another weight. Equal weights cost less.

    ``num_buffers`` counts the uploaded values, as in ``RoundDescriptor.buffer_sizes``.

    Raises:
        TooFewUpdates: The rule needs more sites.
    """
    circuits = _choose_circuits(aggregator, num_sites)
    upload, sent, output = packed_bytes(num_tensors, CODE_BITS), 0, 0
    if uses_distances := aggregator.name in DISTANCE_RULES:
        sent += estimate_distance_bytes(num_values, DISTANCE_BITS, num_sites + opens_norms(aggregator))
    widths = (count_trainable_bits(uses_distances), BUFFER_BITS)
    for count, bits, circuit in zip((num_values, num_buffers), widths, circuits, strict=True):
        if not count:
            continue
        if isinstance(circuit, IntegerWeights):
            sent += estimate_weighted_bytes(count, bits, circuit.integers, after_distances=uses_distances)
            num_added = count_units(circuit.integers)
        else:
            sent += estimate_sum_bytes(count, bits, len(circuit.taken), circuit.statistic)
            num_added = count_kept(circuit.statistic, len(circuit.taken))
        upload += packed_bytes(count, bits)
        output += packed_bytes(count, sum_width(bits, num_added))
    return Traffic(upload, num_sites * upload, sent, output)


def _choose_circuits(aggregator: AggregatorPlan, num_sites: int) -> tuple[Circuit, Circuit]:
    """Return typical circuits for the trainable values and the buffers."""
    rule = aggregator_for(aggregator)
    if not is_weighted(aggregator):
        selection = decide(rule, rule, Geometry(np.zeros((num_sites + 1, num_sites + 1))))
        return selection.trainable[0], selection.buffers
    rule.require(num_sites)
    weights = round_weights(np.sqrt(np.linspace(0.3, 1, num_sites)))
    median = Coordinatewise(Middle((num_sites - 1) // 2), tuple(range(num_sites)))
    return weights, weights if aggregator.f == 0 else median
