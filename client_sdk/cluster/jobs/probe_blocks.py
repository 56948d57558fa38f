"""Measure the time and activation memory of each part of a model, with only one part's weights on the device at a time.

The parts are the smallest possible pipeline stages, here called blocks. The precision "as-built" means no autocast.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import inf
from typing import Any

import torch
from torch import nn

from ....errors import ConfigError
from ...config.cluster import ClusterSettings
from ...training.trainer import Loss, module_mode, to_device
from ..model.blocks import flatten_tensors
from ..model.meta_init import placeholder_weights
from ..model.partial_forward import Activations, PartialForward
from ..model.precision import autocast
from ..model.proxy import clone_batch
from ..parallel.stage import stage_parameters
from .timing import Timer, run_unless_oom, time_on_all_ranks, time_on_rank_0

ENOUGH_SECONDS = 1.0  # stop growing the micro-batch once a pass takes this long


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
        model: The unsharded model, whose weights are not used.
        parts: The blocks in order. If there are none, the model is one block.
        settings: Cluster settings, which select the autocast precision.
        passed: Called on every rank after each block. It may raise to cancel.
    """

    model: nn.Module
    parts: Sequence[PartialForward]
    loss: Loss
    settings: ClusterSettings
    device: torch.device
    passed: Callable[[], None]

    def costs(self, sample: Any, timing: Timer) -> list[BlockCost]:
        """Measure each block on a CPU batch, or raise ``BlockOutOfMemory``.

        Collective; all ranks get the same times.
        """
        found: list[BlockCost] = []
        received: Activations | None = None
        with placeholder_weights(self.model, self.device), module_mode(self.model, training=True):
            for part in self.parts or (None,):
                measured = self._measure_block(part, sample, received, timing)
                if measured is None:
                    raise BlockOutOfMemory(part.trace.blocks[part.span.start].name if part else "")
                received, cost = measured
                found.append(cost)
                self.passed()
        return found

    def _measure_block(
        self, part: PartialForward | None, sample: Any, received: Activations | None, timing: Timer
    ) -> tuple[Activations | None, BlockCost] | None:
        """Return the next block's input and this block's cost, or None if it runs out of memory."""
        parameters = list(stage_parameters(part) if part else self.model.parameters())

        def loss(model: nn.Module) -> Any:
            return self.loss(model, clone_batch(batch))

        def forward() -> Any:
            return part.run(loss, received, lambda: None) if part else loss(self.model)

        sizes = [0]
        last = self.model.get_submodule(part.trace.blocks[part.span[-1]].name if part else "")

        def record_size(_module: nn.Module, _args: Any, output: Any) -> None:
            sizes.append(sum(tensor.nbytes for tensor in flatten_tensors(output)) if part else 0)

        with _restore_placeholders(parameters):
            batch = run_unless_oom(lambda: _allocate(parameters, sample, self.device))
            # Measure memory without autocast, whose half-precision weight copies would be counted as activations.
            with last.register_forward_hook(record_size):
                warm = None if batch is None else run_unless_oom(lambda: _measure_activations(self.model, forward))
            seconds = inf if warm is None else timing(lambda: self._step(forward))
        if warm is None or seconds == inf:
            return None
        output, kept = warm
        return output, BlockCost(seconds, kept, float(sum(t.nbytes for t in output.tensors) if output else sizes[-1]))

    def _step(self, forward: Callable[[], Any]) -> None:
        with autocast(self.settings, self.device):
            value = forward()
        _run_backward(value)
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
            hint="keep its layers in a ModuleList, or set an explicit layout in site.toml",
        )
    return ConfigError(
        f"block {name!r} of the model does not fit one device in training with {size} examples",
        hint="split it into smaller blocks, or set a layout with tp > 1",
    )


def _allocate(parameters: Sequence[nn.Parameter], sample: Any, device: torch.device) -> Any:
    """Give placeholder weights their full memory, and return the sample on the device."""
    for parameter in parameters:
        parameter.data = parameter.data.contiguous()
    return to_device(sample, device)


@contextmanager
def _restore_placeholders(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    before = [parameter.data for parameter in parameters]
    try:
        yield
    finally:
        for parameter, placeholder in zip(parameters, before, strict=True):
            parameter.data, parameter.grad = placeholder, None


def _measure_activations(model: nn.Module, forward: Callable[[], Any]) -> tuple[Activations | None, float]:
    """Return the next block's input, if any, and the bytes that ``forward`` saves for the backward pass."""
    weights = {p.untyped_storage().data_ptr() for p in (*model.parameters(), *model.buffers())}
    kept: dict[int, int] = {}

    def pack(tensor: torch.Tensor) -> torch.Tensor:
        storage = tensor.untyped_storage()
        if storage.data_ptr() not in weights:
            kept[storage.data_ptr()] = storage.nbytes()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        output = forward()
    _run_backward(output)
    if not isinstance(output, Activations):
        return None, float(sum(kept.values()))
    leaves = tuple(tensor.detach().requires_grad_(tensor.is_floating_point()) for tensor in output.tensors)
    return replace(output, tensors=leaves), float(sum(kept.values()))


def _run_backward(value: Any) -> None:
    """Backpropagate a gradient of ones from a loss or from the activations at a cut."""
    tensors = value.tensors if isinstance(value, Activations) else flatten_tensors(value)
    if outputs := [tensor for tensor in tensors if tensor.requires_grad]:
        torch.autograd.backward(outputs, [torch.ones_like(tensor) for tensor in outputs])
