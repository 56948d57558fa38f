"""Choose the path for one shape on synthetic examples, so that no record's values have a say."""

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

from ....errors import CannotLearn, ConfigError
from ...training.batch_types import map_batch
from ...training.loading import Batches
from ..gradients.fallback import watch_loops
from ..gradients.model_state import ModelState
from ..loading.failures import release_frames
from ..loss.losses import Losses
from ..paths.clipping import ClipBound, ClippedSums
from ..paths.index_bounds import check_indices
from ..paths.vmap_forward import forward_apart
from ..runner import Runner
from ..vmap.group import UnbatchableError, open_group
from ..vmap.stacks import stack
from .logging_watch import find_logging
from .metadata import ignores_metadata, strip_metadata
from .passes import open_passes, read_templates
from .probe import Probe
from .synthetic import FILLS, Fill, can_synthesize, describe_shapes, imitate, stack_singles

BATCHED, VMAP, LOOP = "batched", "vmap", "one example at a time"
NO_EXAMPLE = "no synthetic example suits the task, so the memory of a group is unknown"

_USES_METADATA = "the model or the loss uses a tensor subclass or values other than plain, dense tensors"
_BOUND = ClipBound(1e-3)
_TOLERANCE = 0.2  # of the clip norm for two examples, which allows for half precision
_NUM_OTHERS = 4  # that are tried beside the first example, before its own copy


def try_examples(runner: Runner, losses: Losses, data: Batches, state: ModelState) -> tuple[str, str]:
    """Return the result of ``choose_group_path`` for the first shape that synthetic values suit."""
    passes = open_passes(runner, losses, data)
    with suppress(CannotLearn):
        for template in read_templates(data, runner.any):
            single, has_metadata = template.single, runner.any(describe_shapes(template.single) is None)
            if has_metadata:
                single = strip_metadata(single)
                if runner.any(runner.is_sharded or not can_synthesize(template.single)):
                    return LOOP, "the batch holds values other than plain, dense tensors, strings and sizes"
            for fill in FILLS:
                outcome = passes.run(partial(imitate, single, fill, 0))
                outcome.error = None  # its traceback would keep copies of the weights alive in a reference cycle
                if outcome.sketch is None:
                    continue
                if has_metadata and runner.any(not ignores_metadata(passes, template.single, fill)):
                    return LOOP, _USES_METADATA
                return choose_group_path(runner, losses, data, imitate(single, fill, 0), fill, state)
            if has_metadata:
                return LOOP, _USES_METADATA
    return LOOP, NO_EXAMPLE


def choose_group_path(
    runner: Runner, losses: Losses, data: Batches, single: Any, fill: Fill, state: ModelState
) -> tuple[str, str]:
    """Return the path for examples like a synthetic batch of one, and the reason.

    ``state`` is restored after each pass. Passes under ``vmap`` can be replayed, unless the model is sharded.
    """
    trials = {VMAP: partial(find_vmap_obstacle, runner, losses, data, single, fill, state)}
    if losses.example_losses is not None:
        batched = {BATCHED: partial(_find_batching_obstacle, runner, losses, data, single, fill)}
        trials = batched | trials if runner.is_sharded else trials | batched
    obstacles, slow = {}, None
    for path, find_obstacle in trials.items():
        with watch_loops() as looped:
            obstacles[path] = find_obstacle()
        if not runner.any(obstacles[path] is not None):
            if not runner.any(bool(looped)):
                return path, obstacles.get(VMAP) or "it keeps the examples apart"
            slow = VMAP if path == VMAP or slow == VMAP else path
    if slow is not None:
        return slow, "a function runs once per example"
    return LOOP, obstacles[VMAP] or "vmap fails on another rank"


def _find_batching_obstacle(runner: Runner, losses: Losses, data: Batches, single: Any, fill: Fill) -> str | None:
    singles = [imitate(single, fill, seed) for seed in range(_NUM_OTHERS)]
    probe = Probe(runner, Batches(singles, len(singles), stack_singles, data.device), losses, None)
    try:
        return probe.find_batching_obstacle() if probe.is_usable else NO_EXAMPLE
    except ConfigError as error:
        if runner.is_sharded:
            raise
        return str(error)


def find_vmap_obstacle(
    runner: Runner, losses: Losses, data: Batches, single: Any, fill: Fill, state: ModelState
) -> str | None:
    """Return the reason why examples like ``single`` cannot run under ``vmap``, if any."""

    def clip(batch: Any, size: int) -> ClippedSums:
        try:
            with runner.context(0, data.device), torch.enable_grad(), warnings.catch_warnings(action="ignore"):
                forward = partial(forward_apart, runner, losses, batch, [0] * size, data.device)
                return runner.build_vmap_clipper(runner.model)(forward, size, _BOUND)
        finally:
            state.restore()

    def clip_alone(example: Any) -> ClippedSums:
        with check_indices(data.device):
            return clip(map_batch(copy.deepcopy, example), 1)

    def clip_pair(load_other: Callable[[], Any]) -> Mapping[str, Tensor]:
        """Return the clipped sum of two examples under ``vmap``, less what each has alone."""
        other = load_other()
        with open_group(2), check_indices(data.device):
            sums = clip(stack([single, other]), 2).sums
        for example in (single, other):
            sums = {name: sums[name].sub_(value) for name, value in clip_alone(example).sums.items()}
        return sums

    def compare(loads: Sequence[Callable[[], Any]]) -> str | None:
        """Use the first other example that can share a pass. A real one that cannot would leave its group too."""
        for load in loads:
            try:
                found, obstacle = clip_pair(load), None
            except UnbatchableError as error:
                obstacle = str(error)
            except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
                release_frames(error)
                obstacle = f"the task raises {type(error).__name__} under vmap: {str(error).partition('. ')[0]}"
            if not runner.any(obstacle is not None):
                squared = sum(value.square().sum() for value in found.values())
                if runner.any(math.sqrt(float(squared)) > _TOLERANCE * _BOUND.clip_norm):
                    return "vmap does not give the gradient that an example has alone"
                return None
        return obstacle

    logs = find_logging(runner, losses, single, data.device, state)
    others = [partial(imitate, single, fill, seed) for seed in range(1, 1 + _NUM_OTHERS)]
    return logs or compare([*others, partial(copy.copy, single)])
