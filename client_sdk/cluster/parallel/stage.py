"""Pipeline stages: consecutive blocks of a model that keep their original parameter names."""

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
    """Container for a stage's submodules. It adds no public attribute that could collide with their names."""

    def __init__(self, run: Callable[..., Any]) -> None:
        super().__init__()
        self.__run = run

    def forward(self, *received: Any, **named: Any) -> Any:
        """Call ``Stage.run`` through this module, so that FSDP's hooks apply."""
        return self.__run(*received, **named)


class Stage:
    """A sequence of blocks. The first stage reads the task's batch, and the last one computes the loss.

    Stages exchange tensors or tuples of tensors. The schedule passes each micro-batch as an index into ``batches``.

    Args:
        model: The full model. The stage keeps only its own blocks.
        names: Names of all blocks in order.
        mine: Positions of this stage's blocks in ``names``.
        inside: Context for one forward pass.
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
        for name in (names[index] for index in mine):
            _register(self.module, name, model.get_submodule(name))
        self.is_first, self.is_last = mine.start == 0, mine.stop == len(names)
        if self.is_first:
            _register_unused(self.module, model, names)
        self.blocks = tuple(self.module.get_submodule(names[index]) for index in mine)
        self.randomness = BlockRandomness(self.blocks, mine.start, device)
        self.batches: Sequence[LoadedMicroBatch] = ()
        self.scale = 1.0
        self.in_last_pass = False
        self.loss, self._forward_context = loss, inside

    def run(self, *received: Any, micro_batch: Tensor | None = None, **named: Any) -> Any:
        """Return the activations for the next stage or, on the last stage, the weighted and scaled loss.

        Without ``micro_batch``, only apply the blocks to the inputs, with no seeding or loss.
        """
        if micro_batch is None:
            self.randomness.begin(None)
            with self._forward_context(self.randomness):
                output = compose(self.blocks, ModelInputs(received, named))
            return tree_map_only(DTensor, lambda tensor: tensor.full_tensor(), output)
        loaded = self.batches[int(micro_batch)]
        weight = loaded.micro_batch.weight
        self.randomness.begin(loaded.seed)
        inputs = capture_inputs(self.loss, loaded.batch) if self.is_first else ModelInputs(received, {})
        with nullcontext() if weight else preserve_buffers(self.module), self._forward_context(self.randomness):
            output = compose(self.blocks, inputs)
            if self.is_last:
                output = to_scalar_loss(loss_from_output(self.loss, output, loaded.batch)) * (weight * self.scale)
            return tree_map_only(Tensor, lambda tensor: _prepare_output(tensor, received), output)


def untie_stages(stages: Iterable[nn.Module]) -> None:
    """Give each local stage its own copy of any weight that it shares with an earlier local stage."""
    taken: set[nn.Parameter] = set()
    for stage in stages:
        copies: dict[nn.Parameter, nn.Parameter] = {}
        for module in stage.modules():
            for name, parameter in module.named_parameters(recurse=False):
                if parameter in taken:
                    copy = nn.Parameter(parameter.detach().clone(), parameter.requires_grad)
                    setattr(module, name, copies.setdefault(parameter, copy))
        taken.update(stage.parameters())


class _LinkToInputs(torch.autograd.Function):
    """Identity that adds autograd edges to other tensors without sending them gradients."""

    @staticmethod
    def forward(_context: Any, tensor: Tensor, *_others: Tensor) -> Tensor:
        return tensor.detach()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        return gradient, *(None for _ in context.needs_input_grad[1:])


def _prepare_output(tensor: Tensor, received: Sequence[Any]) -> Tensor:
    """Make a stage output safe for torch's split backward pass.

    That pass detaches outputs in place, which views and inputs do not allow. It also finds deferred weight gradients
    only where a path from an output meets a path to an input, and silently skips other weights.
    """
    if not tensor.is_floating_point():
        return tensor.detach()
    return _LinkToInputs.apply(tensor, *(other for other in received if other.is_floating_point()))  # type: ignore[no-any-return,no-untyped-call]


def _register(root: nn.Module, name: str, module: nn.Module) -> None:
    *path, last = name.split(".")
    for step in path:
        if step not in dict(root.named_children()):
            root.add_module(step, nn.Module())
        root = root.get_submodule(step)
    root.add_module(last, module)


def _register_unused(stage: nn.Module, model: nn.Module, names: Sequence[str]) -> None:
    """Register the parameters and buffers outside all blocks, so that they stay in the model although unused."""
    persistent = model.state_dict().keys()
    for module_name, module in _modules_outside_blocks(model, names):
        for name, parameter in module.named_parameters(recurse=False):
            _ensure_module(stage, module_name).register_parameter(name, parameter)
        for name, buffer in module.named_buffers(recurse=False):
            full = f"{module_name}.{name}" if module_name else name
            _ensure_module(stage, module_name).register_buffer(name, buffer, persistent=full in persistent)


def _modules_outside_blocks(model: nn.Module, names: Sequence[str]) -> Iterator[tuple[str, nn.Module]]:
    blocks = {id(part) for name in names for part in model.get_submodule(name).modules()}
    for name, module in model.named_modules():
        if id(module) not in blocks:
            yield name, module


def _ensure_module(stage: nn.Module, name: str) -> nn.Module:
    if name and name not in dict(stage.named_modules()):
        _register(stage, name, nn.Module())
    return stage.get_submodule(name)


class HookedPipelineStage(PipelineStage):
    """A ``PipelineStage`` that enters ``around_last()`` for its last backward pass in a schedule step."""

    def __init__(
        self, *arguments: Any, around_last: Callable[[], AbstractContextManager[None]], **options: Any
    ) -> None:
        super().__init__(*arguments, **options)
        self._around_last = around_last

    def backward_one_chunk(
        self, bwd_chunk_id: int, loss: Any = None, full_backward: bool = True, last_backward: bool = False
    ) -> None:
        with self._around_last() if last_backward else nullcontext():
            super().backward_one_chunk(bwd_chunk_id, loss, full_backward, last_backward)

    def backward_weight_one_chunk(self, bwd_chunk_id: int, last_backward: bool = False) -> None:
        """Compute the weight gradients, the second half of a split backward pass."""
        with self._around_last() if last_backward else nullcontext():
            super().backward_weight_one_chunk(bwd_chunk_id, last_backward)
