"""Compare ``vmap`` with plain autograd on synthetic examples, so that no record's values choose the path."""

from __future__ import annotations

import copy
import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ....errors import CannotLearn
from ...training.batch_types import map_batch
from ...training.loading import Batches
from ..gradients.model_state import ModelState
from ..loading.failures import release_frames
from ..loss.losses import Losses
from ..paths.clipping import ClipBound, ClippedSums
from ..paths.vmap_forward import forward_apart
from ..vmap.group import UnbatchableError, open_group
from ..vmap.stacks import stack
from .index_bounds import check_indices
from .logging_watch import find_logging
from .passes import read_templates
from .probe import Runner
from .synthetic import FILLS

_BOUND = ClipBound(1e-3)
_TOLERANCE = 0.2  # of the clip norm for two examples, which allows for half precision
_NUM_OTHERS = 4  # that are tried beside the first example, before its own copy


def find_vmap_obstacle(runner: Runner, losses: Losses, data: Batches, state: ModelState) -> str | None:
    """Return the reason why a task has to run one example at a time, if any. ``state`` is restored after each pass."""

    def clip(batch: Any, size: int) -> ClippedSums:
        try:
            with runner.context(0, data.device), torch.enable_grad(), warnings.catch_warnings(action="ignore"):
                forward = partial(forward_apart, runner, losses, batch, [0] * size, data.device)
                return runner.build_vmap_clipper(runner.model)(forward, size, _BOUND)
        finally:
            state.restore()

    def clip_alone(single: Any) -> ClippedSums:
        with check_indices(data.device):
            return clip(map_batch(copy.deepcopy, single), 1)

    def clip_pair(single: Any, load_other: Callable[[], Any]) -> Mapping[str, Tensor]:
        """Return the clipped sum of two examples under ``vmap``, less what the second has alone."""
        other = load_other()
        with open_group(2), check_indices(data.device):
            sums = clip(stack([single, other]), 2).sums
        return {name: sums[name].sub_(value) for name, value in clip_alone(other).sums.items()}

    def compare(single: Any, alone: ClippedSums, loads: Sequence[Callable[[], Any]]) -> str | None:
        """Use the first other example that can share a pass. A real one that cannot would leave its group too."""
        for load in loads:
            try:
                found, obstacle = clip_pair(single, load), None
            except UnbatchableError as error:
                obstacle = str(error)
            except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
                release_frames(error)
                obstacle = f"the task raises {type(error).__name__} under vmap: {str(error).partition('. ')[0]}"
            if not runner.any(obstacle is not None):
                squared = sum((found[name] - value).square().sum() for name, value in alone.sums.items())
                if math.sqrt(float(squared)) > _TOLERANCE * _BOUND.clip_norm:
                    return "vmap does not give the gradient that an example has alone"
                return None
        return obstacle

    with suppress(CannotLearn):
        sources = (source for template in read_templates(data, runner.any) for source in template.list_sources())
        for source, fill in ((source, fill) for source in sources for fill in FILLS):
            is_finite = False
            try:
                single = source.make_batch(fill, [0])
                alone = clip_alone(single)
                is_finite = bool(alone.norms_B.isfinite().all())
            except Exception as error:  # noqa: BLE001  (the task may reject these values)
                release_frames(error)
            if not runner.any(not is_finite):
                others = [partial(source.make_batch, fill, [seed]) for seed in range(1, 1 + _NUM_OTHERS)]
                logs = find_logging(runner, losses, single, data.device, state)
                return logs or compare(single, alone, [*others, partial(copy.copy, single)])
    return "no synthetic example suits the task, so the memory of a group is unknown"
