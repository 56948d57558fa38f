"""Layers shared by the ranks of a tensor-parallel group."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    ParallelStyle,
    PrepareModuleOutput,
    RowwiseParallel,
    SequenceParallel,
    parallelize_module,
)

from ....errors import ConfigError
from ...tasks.torch_task import TensorStyle
from .tensor_plan import TensorPlan, unwrap_adapter

SEQUENCE_DIM = 1


def apply_tensor_parallel(
    module: nn.Module, plan: TensorPlan, aliases: Mapping[str, str], mesh: DeviceMesh, *, spread_output: bool
) -> None:
    """Replace the layers that the plan names, where the module has them, by this rank's part of them.

    Args:
        module: the model or a stage of it; every rank of the group has the same.
        plan: the style of each layer.
        aliases: other names of tied weights, which stay tied.
        mesh: the group.
        spread_output: whether a last layer over the vocabulary leaves its output spread, for ``loss_parallel``.

    Raises:
        ConfigError: tied weights would be divided in different ways.
    """
    names = dict(module.named_modules())
    tied = [(other, first) for other, first in aliases.items() if _has(module, other) and _has(module, first)]
    frozen = {name for name, p in module.named_parameters(remove_duplicate=False) if not p.requires_grad}
    spreads = [name for name, style in plan.items() if style == "sequence"]
    for name, style in plan.items():
        if name in names:
            # What is inside a module that spreads its output over the sequence has the whole sequence.
            by_sequence = bool(spreads) and not any(name.startswith(f"{outer}.") for outer in spreads)
            for path, parallel in _styles(name, names[name], style, by_sequence, spread_output).items():
                _check_lengths(names[path], parallel, mesh.size())
                parallelize_module(names[path], mesh, parallel, src_data_rank=None)
    for other, first in tied:
        _tie(module, other, first)
    for name, parameter in module.named_parameters(remove_duplicate=False):
        parameter.requires_grad_(name not in frozen)


def _styles(
    name: str, module: nn.Module, style: TensorStyle, by_sequence: bool, spread_output: bool
) -> dict[str, ParallelStyle]:
    """The torch style of each layer that one entry of the plan stands for."""
    outside = Shard(SEQUENCE_DIM) if by_sequence else Replicate()
    layer = unwrap_adapter(module)
    if style == "sequence":
        if "Norm" in type(module).__name__:
            return {name: SequenceParallel(sequence_dim=SEQUENCE_DIM, use_local_output=True)}
        return {
            name: PrepareModuleOutput(output_layouts=Replicate(), desired_output_layouts=outside, use_local_output=True)
        }
    if style == "vocabulary":
        if isinstance(layer, nn.Embedding):
            return {name: RowwiseParallel(input_layouts=Replicate(), output_layouts=outside)}
        into = Shard(-1) if spread_output else Replicate()
        return {name: ColwiseParallel(input_layouts=outside, output_layouts=into, use_local_output=not spread_output)}
    path = name if layer is module else f"{name}.base_layer"
    parallel: ParallelStyle = (
        ColwiseParallel(input_layouts=outside) if style == "colwise" else RowwiseParallel(output_layouts=outside)
    )
    # An adapter's inner layers stay whole but for the one that meets what is spread.
    prefix = "lora_B" if style == "colwise" else "lora_A"
    adapters = [f"{name}.{path}" for path, m in module.named_modules() if isinstance(m, nn.Linear) and prefix in path]
    return {path: parallel} | dict.fromkeys(adapters, parallel)


def _check_lengths(module: nn.Module, parallel: ParallelStyle, tp: int) -> None:
    """Where the sequence is spread, it must be divisible: torch does not notice, and the ranks would wait for ever."""

    def check(_module: nn.Module, _args: Any, output: Tensor) -> None:
        if output.dim() <= SEQUENCE_DIM or output.shape[SEQUENCE_DIM] % tp:
            raise ConfigError(
                f"the sequence of {tuple(output.shape)} cannot be spread evenly over tp = {tp}",
                hint="pad sequences to a multiple of tp, or leave 'sequence' out of tensor_parallel",
            )

    if isinstance(parallel, PrepareModuleOutput):
        module.register_forward_hook(check)


def _tie(module: nn.Module, other: str, first: str) -> None:
    kept, replaced = module.get_parameter(first), module.get_parameter(other)
    if _placements(kept) != _placements(replaced):
        raise ConfigError(
            f"the tied weights {first!r} and {other!r} would be shared by the ranks in different ways",
            hint="give both modules the style 'vocabulary' in tensor_parallel, or neither",
        )
    path, _, name = other.rpartition(".")
    setattr(module.get_submodule(path), name, kept)


def _placements(parameter: Tensor) -> Any:
    return parameter.placements if isinstance(parameter, DTensor) else None


def _has(module: nn.Module, name: str) -> bool:
    path, _, last = name.rpartition(".")
    try:
        return last in dict(module.get_submodule(path).named_parameters(recurse=False))
    except AttributeError:
        return False
