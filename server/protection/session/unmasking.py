"""The last step of secure aggregation: remove the masks to obtain the mean update.

Shape suffixes: D trainable values, C values of one block, F floating buffer values.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from ....core.files import atomic_write, storage_errors
from ....models.layout import Layout
from ....plan import Plan
from ....privacy.mechanisms.central_dp import expected_sites
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.parameters.fixed_point import Limit
from ....privacy.secagg.parameters.narrow_words import Ranges
from ....privacy.secagg.server.state_machine import MaskingServer
from ....privacy.secagg.server.unmasking import UnmaskedSum, recover_masks, unmask_sum
from ...monitoring.notice_sources.precision import COUNTERS_KEPT, check_sum
from ...storage.records import Notice

BLOCK_VALUES = 1 << 18


@dataclass(frozen=True, slots=True)
class UnmaskedMean:
    """The result of a session.

    Attributes:
        path: The mean, as an update file.
        total_weight: The weight of the sites in the sum.
        scale: The factor to apply to the mean.
        notices: Warnings that the result may differ from plain aggregation.
        clipped: Whether a site scaled its update down or clamped a value.
    """

    path: Path
    total_weight: int
    scale: float = 1.0
    notices: tuple[Notice, ...] = ()
    clipped: bool = False


def unmask_mean(
    state: MaskingServer, plan: Plan, row: Callable[[bytes], Path], layout: Layout, out: Path, scale: float = 1.0
) -> UnmaskedMean:
    """Sum and unmask the uploads, and write their mean to ``out``.

    Args:
        state: A session whose last phase has ended.
        row: Maps a site id to the path of its masked vector.
        scale: The factor to apply to the mean.

    Raises:
        SecureSumFailed: Shares are missing or invalid.
        StoreError: A file cannot be read or written.
    """
    session, masks = state.descriptor, recover_masks(state)
    rows = ((site, read_vector(session, row(site), masks.ranges)) for site in masks.survivors)
    total = unmask_sum(session, masks, rows)
    if plan.site_privacy is not None:  # central DP divides by the expected, public number of sites
        scale = total.total_weight / expected_sites(plan)
    notices = [COUNTERS_KEPT] if layout.num_counters and plan.aggregator.buffers != "local" else []
    notices += check_sum(plan, session, total, _write_mean(total, layout, out))
    is_clipped = total.trailer is not None and bool(total.trailer.limits - {Limit.WEIGHT})
    return UnmaskedMean(out, total.total_weight, scale, tuple(notices), is_clipped)


def read_vector(session: SessionDescriptor, path: Path, ranges: Ranges = ()) -> Words:
    """Map a site's masked vector into memory."""
    with storage_errors(f"reading {path}"):
        return np.memmap(path, session.ring.unsigned, "r", shape=(session.count_words(ranges),))


def _write_mean(total: UnmaskedSum, layout: Layout, out: Path) -> float:
    """Write the mean of a sum as an update file, and return the norm of its trainable part."""
    divisor, squared = total.scale * total.total_weight, 0.0
    with atomic_write(out, durable=False) as file:
        for start in range(0, len(total.sum_D), BLOCK_VALUES):
            mean_C = total.sum_D[start : start + BLOCK_VALUES] / divisor
            file.write(mean_C.astype("<f4").data)
            squared += float(np.einsum("c,c", mean_C, mean_C))
        sum_F = np.zeros(0) if total.trailer is None else total.trailer.buffer_sum_F
        file.write((sum_F / total.total_weight).astype("<f4").tobytes())
        file.write(bytes(4 * (layout.num_buffers - sum_F.size)))  # buffers that stay at the sites
        # No sum carries counters. They are combined by their maximum, so this value keeps those of the model.
        file.write(np.full(layout.num_counters, np.iinfo(np.int64).min, "<i8").tobytes())
    return math.sqrt(squared)
