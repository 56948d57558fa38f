"""Apply a tensor-parallel plan with ``torch.distributed.tensor.parallel``."""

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
    """Shard in place the layers that ``plan`` names and ``module`` contains.

    Args:
        module: The model or one pipeline stage, identical on all ranks of ``mesh``.
        aliases: Additional names of tied weights, which stay tied.
        spread_output: Leave the logits sharded over the vocabulary, for ``loss_parallel``.

    Raises:
        ConfigError: If tied weights would be sharded differently.
    """
    names = dict(module.named_modules())
    tied = [
        (other, first)
        for other, first in aliases.items()
        if _has_parameter(module, other) and _has_parameter(module, first)
    ]
    frozen = {name for name, p in module.named_parameters(remove_duplicate=False) if not p.requires_grad}
    sequence_modules = [name for name, style in plan.items() if style == "sequence"]
    for name, style in plan.items():
        if name in names:
            # Layers inside a module whose output is sequence-sharded still see the full sequence.
            by_sequence = bool(sequence_modules) and not any(name.startswith(f"{outer}.") for outer in sequence_modules)
            for path, parallel in _resolve_styles(name, names[name], style, by_sequence, spread_output).items():
                _check_lengths(names[path], parallel, mesh.size())
                parallelize_module(names[path], mesh, parallel, src_data_rank=None)
    for other, first in tied:
        _tie(module, other, first)
    for name, parameter in module.named_parameters(remove_duplicate=False):
        parameter.requires_grad_(name not in frozen)


def _resolve_styles(
    name: str, module: nn.Module, style: TensorStyle, by_sequence: bool, spread_output: bool
) -> dict[str, ParallelStyle]:
    """Translate one plan entry into a ``ParallelStyle`` for each affected submodule."""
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
    # Shard only the LoRA matrix that touches the sharded features; the other stays replicated.
    prefix = "lora_B" if style == "colwise" else "lora_A"
    adapters = [f"{name}.{path}" for path, m in module.named_modules() if isinstance(m, nn.Linear) and prefix in path]
    return {path: parallel} | dict.fromkeys(adapters, parallel)


def _check_lengths(module: nn.Module, parallel: ParallelStyle, tp: int) -> None:
    """Add a hook that rejects sequence lengths not divisible by ``tp``, on which torch would hang."""

    def check(_module: nn.Module, _args: Any, output: Tensor) -> None:
        if output.dim() <= SEQUENCE_DIM or output.shape[SEQUENCE_DIM] % tp:
            raise ConfigError(
                f"the sequence dimension of shape {tuple(output.shape)} is not divisible by tp = {tp}",
                hint="pad sequences to a multiple of tp, or leave 'sequence' out of tensor_parallel",
            )

    if isinstance(parallel, PrepareModuleOutput):
        module.register_forward_hook(check)


def _tie(module: nn.Module, other: str, first: str) -> None:
    kept, replaced = module.get_parameter(first), module.get_parameter(other)
    if _placements(kept) != _placements(replaced):
        raise ConfigError(
            f"the tied weights {first!r} and {other!r} would be sharded in different ways",
            hint="give both modules the style 'vocabulary' in tensor_parallel, or neither",
        )
    path, _, name = other.rpartition(".")
    setattr(module.get_submodule(path), name, kept)


def _placements(parameter: Tensor) -> Any:
    return parameter.placements if isinstance(parameter, DTensor) else None


def _has_parameter(module: nn.Module, name: str) -> bool:
    path, _, last = name.rpartition(".")
    try:
        return last in dict(module.get_submodule(path).named_parameters(recurse=False))
    except AttributeError:
        return False
