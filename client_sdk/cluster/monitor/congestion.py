"""Decide how replicas communicate on a congested interconnect. Does not import torch.

The lossless measures come first, and compression only if the site allows it. None of them changes the batch size or the
number of optimizer steps. Each is undone at a lower threshold than the one that enabled it, and is then judged by the
time that the step would take without it, so that its own success does not turn it off.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import ceil

from ...config.cluster import ParallelLayout
from ..communication import Communication
from .adapt import MeasuredStep
from .comparison import waiting_share

# Thresholds, as fractions of a step.
CONGESTED_SHARE = 0.3  # time for which every rank waits
RECOVERED_SHARE = 0.15  # time that communication would take without the lossless measures
START_SAVING = 0.15  # time that compression would save
STOP_SAVING = 0.05
MEMORY_HEADROOM = 2.0  # free memory that unsharded tensors require, as a multiple of their size


@dataclass(frozen=True, slots=True)
class Footprint:
    """Size of the unsharded model.

    Attributes:
        weight_bytes: Size of all parameters.
        gradient_bytes: Size of the trainable parameters.
        num_copies: Number of ranks that may draw on the same free memory.
    """

    weight_bytes: float
    gradient_bytes: float
    num_copies: int = 1


@dataclass(frozen=True, slots=True)
class Change:
    """A new way to communicate, with its reason for the log. ``is_recovery`` means that a measure is undone."""

    communication: Communication
    reason: str
    is_recovery: bool = False


def propose_change(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, footprint: Footprint, present: Communication
) -> Change | None:
    """Return a change that all ``steps``, measured under ``present``, call for, or None."""
    return (
        _stop_compression(steps, layout, present)
        or _shard_again(steps, layout, footprint, present)
        or _keep_unsharded(steps, layout, footprint, present)
        or _start_compression(steps, layout, present)
    )


def _keep_unsharded(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, footprint: Footprint, present: Communication
) -> Change | None:
    """Trade FSDP's memory for traffic. Replicated models and pipelines already communicate once per step."""
    share = min(waiting_share(step.ranks) for step in steps)
    if not layout.shard or layout.pp > 1 or share < CONGESTED_SHARE:
        return None
    free = min(rank.free_bytes for step in steps for rank in step.ranks) / footprint.num_copies
    num_passes = max(_count_passes(step, layout) for step in steps)
    wanted, actions = present, []
    if not present.once_per_step and num_passes > 1:
        accumulating = replace(wanted, once_per_step=True)
        if _fits(accumulating, footprint, free):
            wanted = accumulating
            actions.append(f"accumulating gradients over {num_passes} micro-batches before reducing them")
    if not present.keep_weights:
        keeping = replace(wanted, keep_weights=True)
        if _fits(keeping, footprint, free):
            wanted = keeping
            actions.append("gathering the weights once per step")
    if not actions:
        return None
    cause = f"every rank waits at least {share:.0%} of a step for communication, and has {free / 1e9:.2g} GB free"
    return Change(wanted, f"{cause}: {' and '.join(actions)}")


def _shard_again(
    steps: Sequence[MeasuredStep], layout: ParallelLayout, footprint: Footprint, present: Communication
) -> Change | None:
    if present.compress or not (present.once_per_step or present.keep_weights):
        return None
    share = max(_predict_sharded_share(step, layout, footprint, present) for step in steps)
    if share >= RECOVERED_SHARE:
        return None
    reason = f"communication would take at most {share:.0%} of a step: keeping weights and gradients sharded again"
    return Change(Communication(), reason, is_recovery=True)


def _start_compression(steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Communication) -> Change | None:
    share = min(waiting_share(step.ranks) for step in steps)
    saving = min(_saving_share(step, layout, present) for step in steps)
    if present.compress or share < CONGESTED_SHARE or saving < START_SAVING:
        return None
    reason = (
        f"every rank waits at least {share:.0%} of a step for communication: "
        f"reducing gradients in bfloat16, which should save {saving:.0%} of a step"
    )
    return Change(replace(present, compress=True), reason)


def _stop_compression(steps: Sequence[MeasuredStep], layout: ParallelLayout, present: Communication) -> Change | None:
    saving = max(_saving_share(step, layout, present) for step in steps)
    if not present.compress or saving >= STOP_SAVING:
        return None
    reason = f"compression saves at most {saving:.0%} of a step: reducing gradients in float32 again"
    return Change(replace(present, compress=False), reason, is_recovery=True)


def _fits(communication: Communication, footprint: Footprint, free_bytes: float) -> bool:
    gradients = footprint.gradient_bytes if communication.once_per_step else 0.0
    weights = footprint.weight_bytes if communication.keep_weights else 0.0
    return MEMORY_HEADROOM * (gradients + weights) <= free_bytes


def _predict_sharded_share(
    step: MeasuredStep, layout: ParallelLayout, footprint: Footprint, present: Communication
) -> float:
    """Return the share of a step that FSDP's usual traffic would take, if none of it overlapped with computation."""
    growth = _traffic(step, layout, footprint, Communication()) / _traffic(step, layout, footprint, present)
    # The slowest rank waits least for the others, so its time in collectives is that of the link.
    rank = min(step.ranks, key=lambda rank: rank.waiting_seconds + rank.hidden_seconds)
    communicating = growth * (rank.waiting_seconds + rank.hidden_seconds)
    whole = communicating + rank.own_seconds + rank.data_seconds
    return communicating / whole if whole else 0.0


def _traffic(step: MeasuredStep, layout: ParallelLayout, footprint: Footprint, communication: Communication) -> float:
    num_gathers = 1 if communication.keep_weights else 2 * _count_passes(step, layout)
    num_reductions = _count_reductions(step, layout, communication)
    return num_gathers * footprint.weight_bytes + num_reductions * footprint.gradient_bytes


def _saving_share(step: MeasuredStep, layout: ParallelLayout, present: Communication) -> float:
    whole = max(rank.own_seconds + rank.waiting_seconds + rank.data_seconds for rank in step.ranks)
    saving = step.compression_saving * _count_reductions(step, layout, present)
    return min(1.0, saving / whole) if whole else 0.0


def _count_reductions(step: MeasuredStep, layout: ParallelLayout, communication: Communication) -> int:
    is_per_pass = layout.shard and layout.pp == 1 and not communication.once_per_step
    return _count_passes(step, layout) if is_per_pass else 1


def _count_passes(step: MeasuredStep, layout: ParallelLayout) -> int:
    """Return the number of micro-batches of one replica."""
    return ceil(step.num_micro_batches / layout.dp)
