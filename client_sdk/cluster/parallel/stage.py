"""One pipeline stage: consecutive blocks of the model, under the names that they have in it.

torch's pipeline stage, which in addition says when its last backward pass begins and is over.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.pipelining import PipelineStage
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from ...training.trainer import Loss
from ..model.blocks import compose
from ..model.buffers import preserve_buffers
from ..model.proxy import ModelInputs, capture_inputs, loss_from_output, to_scalar_loss
from ..model.randomness import BlockRandomness
from .sharded import LoadedMicroBatch


class StageModule(nn.Module):
    """What a stage holds of the model, under the model's own names; it has no other attribute that could bear one."""

    def __init__(self, run: Callable[..., Any]) -> None:
        super().__init__()
        self.__run = run

    def forward(self, *received: Any, **named: Any) -> Any:
        """As ``Stage.run``; whoever wraps modules wraps this."""
        return self.__run(*received, **named)


class Stage:
    """Blocks one after the other. The first stage begins at the task's batch, the last one ends at its loss.

    What comes in from the stage before and goes out to the next are tensors, or tuples of tensors. Which micro-batch it
    is comes along as a number; its examples wait in ``works``.

    Args:
        model: the whole model, of which the stage keeps its blocks only.
        names: of all blocks, in order.
        mine: the places of this stage's blocks among them.
        loss: the task's.
        inside: the context of a forward pass.
        device: where the stage computes.
    """

    def __init__(
        self,
        model: nn.Module,
        names: Sequence[str],
        mine: range,
        loss: Loss,
        inside: Callable[[BlockRandomness], AbstractContextManager[Any]],
        device: torch.device,
    ) -> None:
        self.module = StageModule(self.run)
        for name in (names[place] for place in mine):
            _register(self.module, name, model.get_submodule(name))
        self.is_first, self.is_last = mine.start == 0, mine.stop == len(names)
        if self.is_first:
            _adopt(self.module, model, names)
        self.blocks = tuple(self.module.get_submodule(names[place]) for place in mine)
        self.randomness = BlockRandomness(self.blocks, mine.start, device)
        self.batches: Sequence[LoadedMicroBatch] = ()
        self.scale = 1.0
        self.in_last_pass = False
        self.loss, self._inside = loss, inside

    def run(self, *received: Any, micro_batch: Tensor | None = None, **named: Any) -> Any:
        """What goes to the next stage; from the last, one micro-batch's part of the step's loss, scaled.

        Without ``micro_batch`` nothing is seeded and there is no loss: what comes in goes through the blocks.
        """
        if micro_batch is None:
            self.randomness.begin(None)
            with self._inside(self.randomness):
                output = compose(self.blocks, ModelInputs(received, named))
            return tree_map_only(DTensor, lambda tensor: tensor.full_tensor(), output)
        work = self.batches[int(micro_batch)]
        weight = work.micro_batch.weight
        self.randomness.begin(work.seed)
        inputs = capture_inputs(self.loss, work.batch) if self.is_first else ModelInputs(received, {})
        with nullcontext() if weight else preserve_buffers(self.module), self._inside(self.randomness):
            output = compose(self.blocks, inputs)
            if self.is_last:
                output = to_scalar_loss(loss_from_output(self.loss, output, work.batch)) * (weight * self.scale)
            return tree_map_only(Tensor, lambda tensor: _leaving(tensor, received), output)


def untie_stages(stages: Iterable[nn.Module]) -> None:
    """Give each stage of this rank its own copy of a weight that an earlier one has too."""
    taken: set[nn.Parameter] = set()
    for stage in stages:
        copies: dict[nn.Parameter, nn.Parameter] = {}
        for module in stage.modules():
            for name, parameter in module.named_parameters(recurse=False):
                if parameter in taken:
                    copy = nn.Parameter(parameter.detach().clone(), parameter.requires_grad)
                    setattr(module, name, copies.setdefault(parameter, copy))
        taken.update(stage.parameters())


class _Joined(torch.autograd.Function):
    """A tensor that for autograd has come from others too, to which no gradient goes."""

    @staticmethod
    def forward(_context: Any, tensor: Tensor, *_others: Tensor) -> Tensor:
        return tensor.detach()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        return gradient, *(None for _ in context.needs_input_grad[1:])


def _leaving(tensor: Tensor, received: Sequence[Any]) -> Tensor:
    """What leaves a stage so that torch's split backward passes are right.

    They detach it in place, which no view and no input allows. And they find the weights whose gradients they put off
    where a path back from an output meets one to an input: others would silently get none.
    """
    if not tensor.is_floating_point():
        return tensor.detach()
    return _Joined.apply(tensor, *(other for other in received if other.is_floating_point()))  # type: ignore[no-any-return,no-untyped-call]


def _register(root: nn.Module, name: str, module: nn.Module) -> None:
    *path, last = name.split(".")
    for step in path:
        if step not in dict(root.named_children()):
            root.add_module(step, nn.Module())
        root = root.get_submodule(step)
    root.add_module(last, module)


def _adopt(stage: nn.Module, model: nn.Module, names: Sequence[str]) -> None:
    """Keep what belongs to no block, which the composition does not use, so that it is still part of the model."""
    persistent = model.state_dict().keys()
    for module_name, module in _outside(model, names):
        for name, parameter in module.named_parameters(recurse=False):
            _owner(stage, module_name).register_parameter(name, parameter)
        for name, buffer in module.named_buffers(recurse=False):
            full = f"{module_name}.{name}" if module_name else name
            _owner(stage, module_name).register_buffer(name, buffer, persistent=full in persistent)


def _outside(model: nn.Module, names: Sequence[str]) -> Iterator[tuple[str, nn.Module]]:
    blocks = {id(part) for name in names for part in model.get_submodule(name).modules()}
    for name, module in model.named_modules():
        if id(module) not in blocks:
            yield name, module


def _owner(stage: nn.Module, name: str) -> nn.Module:
    if name and name not in dict(stage.named_modules()):
        _register(stage, name, nn.Module())
    return stage.get_submodule(name)


class HookedPipelineStage(PipelineStage):
    """A stage in one of torch's schedules.

    Args:
        arguments: as ``PipelineStage``'s.
        around_last: the context of the stage's last backward pass in a step of the schedule.
        options: as ``PipelineStage``'s.
    """

    def __init__(
        self, *arguments: Any, around_last: Callable[[], AbstractContextManager[None]], **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._around_last = around_last

    def backward_one_chunk(
        self, bwd_chunk_id: int, loss: Any = None, full_backward: bool = True, last_backward: bool = False
    ) -> None:
        """As torch's."""
        with self._around_last() if last_backward else nullcontext():
            super().backward_one_chunk(bwd_chunk_id, loss, full_backward, last_backward)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, last_backward: bool = False) -> None:
        """As torch's: the second half of a backward pass that is split."""
        with self._around_last() if last_backward else nullcontext():
            super().backward_weight_one_chunk(bwd_chunk_id, last_backward)
