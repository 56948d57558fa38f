"""Accumulate the clipped gradients of one DP-SGD step, in one process or on one rank of a cluster."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

import torch
from torch import Tensor, nn

from ...core.memory import is_out_of_memory
from .encoder_cache.calls import StaleCourse
from .gradients.model_state import ModelState, frozen_statistics
from .loading.failures import release_frames
from .loading.sampling import MicroBatch
from .loss.losses import Losses
from .paths.clipping import ClipBound, ClippedSums, disable_tf32

Retry = Callable[[MicroBatch, Exception], Iterable[MicroBatch]]


def accumulate(
    model: nn.Module,
    losses: Losses,
    parameters: Mapping[str, Tensor],
    parts: Iterable[MicroBatch],
    clip: Callable[[MicroBatch, ClipBound], ClippedSums],
    bound: ClipBound,
    retry: Retry,
    *,
    writes_frozen: bool = True,
    is_sharded: bool = False,
) -> tuple[dict[str, Tensor], Tensor]:
    """Clip every micro-batch starting from the same model state.

    A micro-batch that raises adds nothing, and is replaced by the smaller ones that ``retry`` returns. A lack of
    memory ends the step only if the model ``is_sharded``, because the other ranks then wait in a collective.

    Returns:
        The sums, shaped like ``parameters``, and the number of gradients that were within the bound. Both stay on the
        device.

    Raises:
        ConfigError: the model writes state that cannot be restored.
    """
    sums = {
        name: torch.zeros_like(p, dtype=torch.promote_types(p.dtype, torch.float32)) for name, p in parameters.items()
    }
    within = torch.zeros((), dtype=torch.int64, device=next(iter(sums.values())).device)

    states: list[ModelState] = []  # the snapshot is taken before the task's code first sees a record

    def restore(part: MicroBatch) -> None:
        if not part.seeds:
            states[0].restore()

    def add(part: MicroBatch) -> Iterable[MicroBatch]:
        if not states and not part.seeds:  # only the pass of a graph has them
            states.append(ModelState(model, losses.loss, losses.example_losses, writes_frozen=writes_frozen))
        try:
            clipped = clip(part, bound)
        except StaleCourse:
            restore(part)
            return [part]
        except Exception as error:
            if is_sharded and is_out_of_memory(error):
                raise
            if not part.members:  # such a part runs none of the task's code
                raise
            release_frames(error)
            restore(part)
            return retry(part, error)
        restore(part)
        within.add_((clipped.norms_B[: part.size] <= bound.clip_norm).sum())  # norms_B: one norm per example
        if clipped.sums:
            torch._foreach_add_([sums[name] for name in clipped.sums], list(clipped.sums.values()))
        return ()

    with frozen_statistics(model), disable_tf32(within.device):
        _add_all(add, parts)
        for state in states:
            state.verify()
    return sums, within


def _add_all(add: Callable[[MicroBatch], Iterable[MicroBatch]], parts: Iterable[MicroBatch]) -> None:
    """Add the parts and their replacements. A recursive closure would keep each step's copy of the model in a cycle."""
    for part in parts:
        _add_all(add, add(part))
