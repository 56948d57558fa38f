"""Measure the time and activation memory of each model block, with only one block on the device at a time.

Blocks are the submodules that the model applies in sequence. The precision "as-built" means no autocast.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from math import inf
from typing import Any

import torch
from torch import nn

from ....errors import ConfigError
from ...cluster_settings import ClusterSettings
from ...training.trainer import Loss, module_mode, to_device
from ..model.blocks import flatten_tensors
from ..model.precision import autocast
from ..model.profile_blocks import run_backward, to_leaf
from ..model.proxy import capture_inputs, loss_from_output
from .timing import Timer, run_unless_oom, time_on_all_ranks, time_on_rank_0

ENOUGH_SECONDS = 1.0  # stop growing the micro-batch once a pass takes this long
CPU = torch.device("cpu")


class BlockOutOfMemory(Exception):
    """Raised on every rank, with the block's name, if a block runs out of memory on any rank."""


@dataclass(frozen=True, slots=True)
class BlockCost:
    """Forward plus backward time, saved activation bytes and output bytes of one block."""

    seconds: float
    kept_bytes: float
    output_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockProfiler:
    """Profiler that runs a model block by block. The loss counts towards the last block.

    Attributes:
        model: The model on the CPU. Each block moves to ``device`` only while it runs.
        names: Block names in order. None treats the model as one block.
        settings: Cluster settings, which select the autocast precision.
        passed: Called on every rank after each block. It may raise to cancel.
    """

    model: nn.Module
    names: Sequence[str] | None
    loss: Loss
    settings: ClusterSettings
    device: torch.device
    passed: Callable[[], None]

    def costs(self, sample: Any, timing: Timer) -> list[BlockCost]:
        """Measure each block on a CPU batch, or raise ``BlockOutOfMemory``.

        Collective; all ranks get the same times.
        """
        found: list[BlockCost] = []
        names = self.names or ("",)
        x: Any = _capture_arguments(self.loss, sample) if self.names else ((), {})
        with module_mode(self.model, training=True):
            for number, name in enumerate(names):
                module = self.model.get_submodule(name)
                try:
                    measured = self._measure_block(module, sample, x, number == len(names) - 1, timing)
                finally:
                    module.to(CPU).zero_grad(set_to_none=True)
                if measured is None:
                    raise BlockOutOfMemory(name)
                output, cost = measured
                found.append(cost)
                x = tuple(map(to_leaf, output if isinstance(output, tuple) else (output,))), {}
                self.passed()
        return found

    def _measure_block(
        self, module: nn.Module, sample: Any, x: Any, last: bool, timing: Timer
    ) -> tuple[Any, BlockCost] | None:
        """Return the block's output for ``x`` and its cost, or None if it runs out of memory."""
        placed = run_unless_oom(lambda: (module.to(self.device), to_device((sample, x), self.device)))
        if placed is None:
            return None
        batch, (args, kwargs) = placed[1]

        def forward() -> Any:
            return module(*map(_clone_input, args), **kwargs) if self.names else self.loss(module, batch)

        def finish(output: Any) -> Any:
            return loss_from_output(self.loss, output, batch) if self.names and last else output

        # Measure memory without autocast, whose half-precision weight copies would be counted as activations.
        warm = run_unless_oom(lambda: _measure_activations(module, forward, finish))
        seconds = inf if warm is None else timing(lambda: self._step(lambda: finish(forward())))
        if warm is None or seconds == inf:
            return None
        output, kept = warm
        return output, BlockCost(seconds, kept, float(sum(tensor.nbytes for tensor in flatten_tensors(output))))

    def _step(self, forward: Callable[[], Any]) -> None:
        with autocast(self.settings, self.device):
            value = forward()
        run_backward(value)
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)


@dataclass(frozen=True, slots=True)
class ModelProfile:
    """Measured costs of a model.

    Attributes:
        size: Largest micro-batch size tried, to which ``costs`` refer.
        each: Seconds per additional example.
        call: Fixed seconds per pass.
        slowdown: Slowdown factor when all ranks compute at once.
        half_speedup: Speed-up under bfloat16 autocast: 0 if the model fails with it, 1 if ``precision`` is already set.
    """

    size: int
    costs: tuple[BlockCost, ...]
    each: float
    call: float
    slowdown: float
    half_speedup: float


def profile_model(
    walk: BlockProfiler, sample_of: Callable[[int], Any], largest: int, memory_bytes: float
) -> ModelProfile:
    """Profile with doubling micro-batch sizes until memory, time or ``largest`` is reached. Collective.

    ``sample_of(n)`` returns a CPU batch of n examples, and ``memory_bytes`` is the budget of one rank.

    Raises:
        ConfigError: If a block does not fit even with the smallest micro-batch.
    """
    size = min(2, largest)  # BatchNorm rejects a batch of one example
    tried: list[tuple[int, list[BlockCost]]] = []
    while True:
        try:
            tried.append((size, walk.costs(sample_of(size), time_on_rank_0)))
        except BlockOutOfMemory as full:
            if tried:
                break
            raise _too_large(str(full), size) from None
        costs = tried[-1][1]
        widest = max(cost.kept_bytes for cost in costs)
        if size == largest or sum(cost.seconds for cost in costs) > ENOUGH_SECONDS or 2 * widest > memory_bytes:
            break
        size = min(2 * size, largest)
    (small, before), (large, costs) = tried[max(0, len(tried) - 3)], tried[-1]
    quick, slow = (sum(cost.seconds for cost in found) for found in (before, costs))
    each = max(0.0, slow - quick) / (large - small) if large > small else slow / large
    try:
        contended = sum(cost.seconds for cost in walk.costs(sample_of(large), time_on_all_ranks))
    except BlockOutOfMemory:  # it fitted when only one rank was running
        contended = slow
    return ModelProfile(
        size=large,
        costs=tuple(costs),
        each=each,
        call=max(0.0, slow - large * each),
        slowdown=max(1.0, contended / slow),
        half_speedup=_half_speedup(walk, sample_of(small), quick) if walk.settings.precision == "as-built" else 1.0,
    )


def _half_speedup(walk: BlockProfiler, sample: Any, seconds: float) -> float:
    """Return the speed-up over ``seconds`` under bfloat16 autocast, or 0 if the model fails with it."""

    def timed(action: Callable[[], object]) -> float:
        def tried() -> None:
            try:
                action()
            except Exception as error:  # user modules may raise anything in half precision
                raise torch.OutOfMemoryError from error  # the timer propagates this error to all ranks

        return time_on_rank_0(tried)

    half = replace(walk, settings=walk.settings.model_copy(update={"precision": "bf16"}))
    try:
        return seconds / sum(cost.seconds for cost in half.costs(sample, timed))
    except BlockOutOfMemory:
        return 0.0


def _too_large(name: str, size: int) -> ConfigError:
    if not name:
        return ConfigError(
            f"the model does not fit one device in training with {size} examples, and cannot be split automatically",
            hint="list its sequential submodules in the task's blocks = [...], or set an explicit layout in site.toml",
        )
    return ConfigError(
        f"block {name!r} of the model does not fit one device in training with {size} examples",
        hint="split it into smaller blocks, or set a layout with tp > 1",
    )


def _capture_arguments(loss: Loss, sample: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    inputs = capture_inputs(loss, sample)
    return tuple(inputs.args), dict(inputs.kwargs)


def _measure_activations(
    module: nn.Module, forward: Callable[[], Any], finish: Callable[[Any], Any]
) -> tuple[Any, float]:
    """Return the block's output on the CPU and the bytes that the block and loss save for the backward pass."""
    weights = {p.untyped_storage().data_ptr() for p in (*module.parameters(), *module.buffers())}
    kept: dict[int, int] = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            kept[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        output = forward()
        end = finish(output)
    run_backward(end)
    return to_device(_detach(output), CPU), float(sum(kept.values()))


def _detach(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_detach, value))
    return value.detach() if isinstance(value, torch.Tensor) else value


def _clone_input(value: Any) -> Any:
    """Clone an input, because autograd forbids in-place operations on leaf tensors."""
    return value.clone() if isinstance(value, torch.Tensor) and value.requires_grad else value
