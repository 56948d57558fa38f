"""Compare ``vmap`` with plain autograd on a synthetic example, so that no record's values choose the path."""

from __future__ import annotations

import copy
import math
import warnings
from contextlib import suppress
from functools import partial
from typing import Any

import torch

from ....errors import CannotLearn
from ...training.batch_types import map_batch
from ...training.loading import Batches
from ..clipping import ClipBound, ClippedSums
from ..failures import release_frames
from ..losses import Losses
from ..model_state import ModelState
from ..vmap.group import UnbatchableError, open_group
from ..vmap.stacks import stack
from ..vmap_forward import forward_apart
from .index_bounds import check_indices
from .passes import read_templates
from .probe import Runner

_BOUND = ClipBound(1e-3)
_TOLERANCE = 0.1  # of the clip norm, which allows for half precision


def find_vmap_obstacle(runner: Runner, losses: Losses, data: Batches, state: ModelState) -> str | None:
    """Return the reason why a task has to run one example at a time, if any. ``state`` is restored after each pass."""

    def clip(batch: Any, size: int) -> ClippedSums:
        try:
            with runner.context(0, data.device), torch.enable_grad(), warnings.catch_warnings(action="ignore"):
                forward = partial(forward_apart, runner, losses, batch, [0] * size, data.device)
                return runner.build_vmap_clipper(runner.model)(forward, size, _BOUND)
        finally:
            state.restore()

    def compare(single: Any, alone: ClippedSums) -> str | None:
        try:
            with open_group(2):
                together = clip(stack([single, single]), 2).sums
        except UnbatchableError as error:
            return str(error)
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            release_frames(error)
            return f"the task raises {type(error).__name__} under vmap: {str(error).partition('. ')[0]}"
        squared = sum((together[name] / 2 - value).square().sum() for name, value in alone.sums.items())
        if math.sqrt(float(squared)) > _TOLERANCE * _BOUND.clip_norm:
            return "vmap does not give the gradient that an example has alone"
        return None

    with suppress(CannotLearn):
        for load in (load for template in read_templates(data, runner.any) for load in template.list_singles()):
            is_finite = False
            try:
                single = load()
                with check_indices(data.device):
                    alone = clip(map_batch(copy.deepcopy, single), 1)
                is_finite = bool(alone.norms_B.isfinite().all())
            except Exception as error:  # noqa: BLE001  (the task may reject these values)
                release_frames(error)
            if not runner.any(not is_finite):
                return compare(single, alone)
    return "no synthetic example suits the task, so the memory of a group is unknown"
