"""The last step of secure aggregation: remove the masks to obtain one mean update, or one per group of sites.

Shape suffixes: D trainable values, C values of one block, F floating buffer values, N means.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from ....aggregators.decision import Combination, WeightedSum
from ....core import extensions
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
from ...model_update.update_file import UpdateFile
from ...monitoring.notice_sources.precision import COUNTERS_KEPT, check_sum
from ...secagg_state.session_state import SecAggState, get_uploaders, is_sharing
from ...storage.records import Notice, UpdateScore

BLOCK_VALUES = 1 << 18


@dataclass(frozen=True, slots=True)
class UnmaskedAggregate:
    """The result of a session.

    Attributes:
        means: The mean of each sum, as an update file.
        combination: The combination of the means.
        scores: The weight and score of each site that uploaded, by id.
        buffers: The combination for floating buffers. Defaults to ``combination``.
        notices: Warnings that the result may differ from plain aggregation.
        total_weight: The weight of the sites in the means that the combination uses.
        clipped: Whether a site scaled its update down or clamped a value.
    """

    means: tuple[UpdateFile, ...]
    combination: Combination
    scores: Mapping[bytes, UpdateScore]
    buffers: Combination | None = None
    notices: tuple[Notice, ...] = ()
    total_weight: int = 0
    clipped: bool = False


def require_unmaskable(state: SecAggState) -> None:
    """Raise ``SecureSumFailed`` unless the revealed shares suffice to unmask the sum."""
    if isinstance(state, MaskingServer):
        recover_masks(state)
    else:
        extensions.frozen_modes.require_frozen_unmaskable(state)


def unmask_means(
    state: SecAggState,
    plan: Plan,
    round: int,
    row: Callable[[bytes], Path],
    layout: Layout,
    out: Callable[[str], Path],
    scale: float = 1.0,
) -> UnmaskedAggregate:
    """Sum and unmask the uploads, and apply the plan's rule to the result.

    Args:
        state: A session whose last phase has ended.
        row: Maps a site id to the path of its masked vector.
        out: Maps the name of a mean to its output path.
        scale: The factor applied to the mean.

    Raises:
        SecureSumFailed: Shares are missing or invalid, or the sum does not match the updates that were scored.
        FoedusError: The rule fails, or a file cannot be read or written.
    """
    notices = list(extensions.frozen_modes.check_norms(state)) if is_sharing(state) else []
    if layout.num_counters and plan.aggregator.buffers != "local":
        notices.append(COUNTERS_KEPT)

    weights: list[int] = []
    limits: set[Limit] = set()

    def write(name: str, total: UnmaskedSum) -> UpdateFile:
        weights.append(total.total_weight)
        limits.update(total.trailer.limits if total.trailer else ())
        mean, norm = _write_mean(total, layout, out(name))
        notices.extend(check_sum(plan, state.descriptor, total, norm))
        return mean

    aggregate = _unmask(state, plan, round, row, write, scale)
    total_weight = sum(weights[index] for index in aggregate.combination.used)
    return replace(aggregate, notices=tuple(notices), total_weight=total_weight, clipped=bool(limits - {Limit.WEIGHT}))


def _unmask(
    state: SecAggState,
    plan: Plan,
    round: int,
    row: Callable[[bytes], Path],
    write: Callable[[str, UnmaskedSum], UpdateFile],
    scale: float,
) -> UnmaskedAggregate:
    session = state.descriptor

    def read(site: bytes, ranges: Ranges = ()) -> Words:
        return read_vector(session, row(site), ranges)

    unscored = {site: UpdateScore(round, weight=None, score=None) for site in get_uploaders(state)}
    if not isinstance(state, MaskingServer):
        return extensions.frozen_modes.unmask_frozen(state, plan, round, unscored, read, write, scale)
    masks = recover_masks(state)
    total = unmask_sum(session, masks, ((site, read(site, masks.ranges)) for site in masks.survivors))
    if plan.site_privacy is not None:  # central DP divides by the expected, public number of sites
        scale = total.total_weight / expected_sites(plan)
    return UnmaskedAggregate((write("sum", total),), WeightedSum(np.array([scale])), unscored)


def read_vector(session: SessionDescriptor, path: Path, ranges: Ranges = ()) -> Words:
    """Map a site's masked vector into memory."""
    with storage_errors(f"reading {path}"):
        return np.memmap(path, session.ring.unsigned, "r", shape=(session.count_words(ranges),))


def _write_mean(total: UnmaskedSum, layout: Layout, out: Path) -> tuple[UpdateFile, float]:
    """Write the mean of a sum as an update file; return it and the norm of its trainable part."""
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
    return UpdateFile.open(out, layout), math.sqrt(squared)
