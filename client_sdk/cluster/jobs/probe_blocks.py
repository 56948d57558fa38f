"""What each block of a model costs, measured one block at a time: no device has to hold more. Runs in ranks."""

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
from ..model.proxy import capture_inputs, loss_from_output
from .timing import Timer, run_unless_oom, time_on_all_ranks, time_on_rank_0

ENOUGH_SECONDS = 1.0  # a pass that takes so long tells what an example costs
CPU = torch.device("cpu")


class BlockOutOfMemory(Exception):
    """Raised on every rank if a block does not fit the device of any, with its name."""


@dataclass(frozen=True, slots=True)
class BlockCost:
    """Of one block: seconds of a forward and backward pass, bytes that wait for the latter, bytes that it hands on."""

    seconds: float
    kept_bytes: float
    output_bytes: float


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockProfiler:
    """A model, and how to go through its blocks one after the other; the loss belongs to the last.

    Attributes:
        model: on the CPU; a block is on the device only while it computes.
        names: of its blocks in order; None: it is one.
        loss: the task's.
        settings: of the cluster; matrices are multiplied in their precision.
        device: of this rank.
        passed: called on every rank after each block; what it raises ends the walk.
    """

    model: nn.Module
    names: Sequence[str] | None
    loss: Loss
    settings: ClusterSettings
    device: torch.device
    passed: Callable[[], None]

    def costs(self, sample: Any, timing: Timer) -> list[BlockCost]:
        """Of each block for a batch on the CPU. All ranks call it; seconds are the same on all.

        Raises:
            NoRoom: a block and what it computes do not fit.
        """
        found: list[BlockCost] = []
        names = self.names or ("",)
        x: Any = _called_with(self.loss, sample) if self.names else ((), {})
        with module_mode(self.model, training=True):
            for number, name in enumerate(names):
                module = self.model.get_submodule(name)
                try:
                    measured = self._block(module, sample, x, number == len(names) - 1, timing)
                finally:
                    module.to(CPU).zero_grad(set_to_none=True)
                if measured is None:
                    raise BlockOutOfMemory(name)
                output, cost = measured
                found.append(cost)
                x = tuple(map(_leaf, output if isinstance(output, tuple) else (output,))), {}
                self.passed()
        return found

    def _block(self, module: nn.Module, sample: Any, x: Any, last: bool, timing: Timer) -> tuple[Any, BlockCost] | None:
        """What a block makes of ``x``, and its cost; None if it does not fit."""
        placed = run_unless_oom(lambda: (module.to(self.device), to_device((sample, x), self.device)))
        if placed is None:
            return None
        batch, (args, kwargs) = placed[1]

        def forward() -> Any:
            return module(*map(_copied, args), **kwargs) if self.names else self.loss(module, batch)

        def finish(output: Any) -> Any:
            return loss_from_output(self.loss, output, batch) if self.names and last else output

        # First in full precision: copies of the weights in half of it are no activations.
        warm = run_unless_oom(lambda: _kept(module, forward, finish))
        seconds = inf if warm is None else timing(lambda: self._step(lambda: finish(forward())))
        if warm is None or seconds == inf:
            return None
        output, kept = warm
        return output, BlockCost(seconds, kept, float(sum(tensor.nbytes for tensor in flatten_tensors(output))))

    def _step(self, forward: Callable[[], Any]) -> None:
        with autocast(self.settings, self.device):
            value = forward()
        _backward(value)
        if self.device.type == "cuda":
            torch.cuda.synchronize(self.device)


@dataclass(frozen=True, slots=True)
class ModelProfile:
    """A model's blocks.

    Attributes:
        size: of the largest micro-batch that was tried; ``costs`` of each block are for that.
        each: seconds of the whole model for one example more; ``call`` for however few.
        slowdown: how many times longer it takes when all ranks compute.
        half_speedup: how many times faster it is with products in bfloat16, where the settings ask for no other
            precision; 0 if it does not work so.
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
    """Go through the blocks with micro-batches of more and more examples, until they fill the memory or take long.

    Every rank calls it.

    Args:
        walk: the model.
        sample_of: so many examples as a batch on the CPU.
        largest: no micro-batch has more examples.
        memory_bytes: what a rank may fill.

    Raises:
        ConfigError: a block does not fit with the fewest examples.
    """
    size = min(2, largest)  # batch statistics of a single example are refused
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
        crowded = sum(cost.seconds for cost in walk.costs(sample_of(large), time_on_all_ranks))
    except BlockOutOfMemory:  # alone it fitted
        crowded = slow
    return ModelProfile(
        size=large,
        costs=tuple(costs),
        each=each,
        call=max(0.0, slow - large * each),
        slowdown=max(1.0, crowded / slow),
        half_speedup=_half_speedup(walk, sample_of(small), quick) if walk.settings.precision == "as-built" else 1.0,
    )


def _half_speedup(walk: BlockProfiler, sample: Any, seconds: float) -> float:
    """By what the ``seconds`` of all blocks are divided if products are in bfloat16; 0 if the model refuses."""

    def timed(action: Callable[[], object]) -> float:
        def tried() -> None:
            try:
                action()
            except Exception as error:  # whatever the site's modules raise when they see halves
                raise torch.OutOfMemoryError from error  # which all ranks hear of

        return time_on_rank_0(tried)

    half = replace(walk, settings=walk.settings.model_copy(update={"precision": "bf16"}))
    try:
        return seconds / sum(cost.seconds for cost in half.costs(sample, timed))
    except BlockOutOfMemory:
        return 0.0


def _too_large(name: str, size: int) -> ConfigError:
    if not name:
        return ConfigError(
            f"the model does not fit one device in training with {size} examples, and is not known to be a sequence",
            hint="give the task the names of its blocks, which can be measured one by one, or a layout",
        )
    return ConfigError(
        f"block {name!r} of the model does not fit one device in training with {size} examples",
        hint="cut it into smaller blocks, or give the task a layout with tp",
    )


def _called_with(loss: Loss, sample: Any) -> tuple[tuple[Any, ...], dict[str, Any]]:
    inputs = capture_inputs(loss, sample)
    return tuple(inputs.args), dict(inputs.kwargs)


def _kept(module: nn.Module, forward: Callable[[], Any], finish: Callable[[Any], Any]) -> tuple[Any, float]:
    """What the block gives, on the CPU, and the bytes that it and the loss keep for the backward pass."""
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
    _backward(end)
    return to_device(_detached(output), CPU), float(sum(kept.values()))


def _backward(value: Any) -> None:
    outputs = [tensor for tensor in flatten_tensors(value) if tensor.requires_grad]
    if outputs:
        torch.autograd.backward(outputs, [torch.ones_like(tensor) for tensor in outputs])


def _detached(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_detached, value))
    return value.detach() if isinstance(value, torch.Tensor) else value


def _leaf(value: Any) -> Any:
    return value.requires_grad_(value.is_floating_point()) if isinstance(value, torch.Tensor) else value


def _copied(value: Any) -> Any:
    """For modules that work in place, which no leaf allows."""
    return value.clone() if isinstance(value, torch.Tensor) and value.requires_grad else value
