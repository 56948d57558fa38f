"""Estimates of a round's traffic, without hashes, headers and framing."""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np

from ....aggregators.geometry import Geometry
from ....aggregators.registry import aggregator_for
from ....plan import AggregatorPlan
from ..limits import DISTANCE_RULES
from ..mpc.evaluate import count_kept, estimate_distance_bytes, estimate_sum_bytes, sum_width
from ..mpc.planes import packed_bytes
from .quantise import BUFFER_BITS, CODE_BITS, DISTANCE_BITS, count_trainable_bits
from .selection import decide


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

    ``num_buffers`` counts the uploaded values, as in ``RoundDescriptor.buffer_sizes``.

    Raises:
        TooFewUpdates: The rule needs more sites.
    """
    rule = aggregator_for(aggregator)
    selection = decide(rule, rule, Geometry(np.zeros((num_sites + 1, num_sites + 1))))
    upload, sent, output = packed_bytes(num_tensors, CODE_BITS), 0, 0
    if uses_distances := aggregator.name in DISTANCE_RULES:
        sent += estimate_distance_bytes(num_values, DISTANCE_BITS, num_sites)
    for count, bits, combination in (
        (num_values, count_trainable_bits(uses_distances), selection.trainable),
        (num_buffers, BUFFER_BITS, selection.buffers),
    ):
        if count:
            num_rows = len(combination.taken)
            upload += packed_bytes(count, bits)
            sent += estimate_sum_bytes(count, bits, num_rows, combination.statistic)
            output += packed_bytes(count, sum_width(bits, count_kept(combination.statistic, num_rows)))
    return Traffic(upload, num_sites * upload, sent, output)
