"""Synthetic inputs of several sizes, and the dimensions in which a module accepts any size."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from .....errors import ConfigError
from ....training.batch_types import batch_leaves
from .signature import BATCH, INPUT_HINT, Input, Signature
from .verification import Case, summarise_error

# A batch size and a length. The first lengths suit models that halve theirs repeatedly; others are odd, short or long.
SIZES = ((3, 32), (1, 48), (5, 64), (2, 37), (4, 19), (2, 8), (3, 11), (1, 5), (1, 128), (1, 301), (2, 1))
_MAX_POSITIONS = 1 << 19  # bounds the product of a case's dynamic sizes
_NUM_ACCEPTED = 3  # a dimension is dynamic if this many lengths work
_MAX_TIED_AXES = 6


class Forward(nn.Module):
    """A module that takes the inputs of a signature in order, and returns the tensors of the output by name."""

    def __init__(self, module: nn.Module, signature: Signature) -> None:
        super().__init__()
        self.module, self.signature = module, signature
        self.training = False

    def forward(self, *tensors: Tensor) -> dict[str, Tensor]:
        names = [one.name for one in self.signature.inputs]
        output = self.signature.call(self.module, dict(zip(names, tensors, strict=True)))
        if not isinstance(output, Mapping):
            output = output._asdict() if hasattr(output, "_asdict") else {"output": output}
        if "logits" in output:  # transformers adds caches and hidden states
            output = {"logits": output["logits"]}
        named = {}
        for key, value in output.items():
            found = [leaf for leaf in batch_leaves(value) if isinstance(leaf, Tensor)]
            for index, tensor in enumerate(found):
                name = str(key) if len(found) == 1 else f"{key}_{index}"
                named[f"output_{name}" if name in names else name] = tensor
        return named


@dataclass(frozen=True, slots=True)
class _Values:
    """The distribution of synthetic inputs.

    Attributes:
        bounds: The exclusive upper bound of each integer input. Inputs without one hold ones.
        signed: Whether floats are normal, or else uniform in (0, 1).
    """

    bounds: Mapping[str, int]
    signed: bool = False


def find_dynamic_axes(module: nn.Module, signature: Signature) -> Signature:
    """Make every axis dynamic whose size the module does not fix, alone or together with axes of the same size.

    Images and volumes keep their sizes, since most networks accept only some.
    """
    by_size: dict[int, list[tuple[str, int]]] = {}
    for one in signature.inputs:
        for axis, size in enumerate(one.shape if len(one.shape) <= 3 else ()):
            if isinstance(size, int):
                by_size.setdefault(size, []).append((one.name, axis))
    for axes in by_size.values():
        counts = range(1, len(axes) + 1) if len(axes) <= _MAX_TIED_AXES else (1, len(axes))
        for count in counts:
            for group in itertools.combinations(list(axes), count):
                number = len(set(signature.list_dimensions()) - {BATCH})
                candidate = signature.name_axes(group, f"sequence_{number + 1}" if number else "sequence")
                if set(group) <= set(axes) and _accepts_lengths(Forward(module, candidate)):
                    signature = candidate
                    axes[:] = [axis for axis in axes if axis not in group]
    return signature


def _accepts_lengths(forward: Forward) -> bool:
    accepted = (sizes for sizes in _list_sizes(forward.signature) if _try_case(forward, sizes, _Values({})))
    return len(list(itertools.islice(accepted, _NUM_ACCEPTED))) == _NUM_ACCEPTED


def require_callable(module: nn.Module, signatures: list[Signature]) -> Forward:
    """Return the module under the first signature with which it runs; raise ConfigError if there is none."""
    errors = []
    for signature in signatures:
        forward = Forward(module, signature)
        for sizes in _list_sizes(signature):
            try:
                _run_case(forward, sizes, _Values({}))
            except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
                errors.append(error)
            else:
                return forward
    raise ConfigError(
        f"the model fails on synthetic inputs with {summarise_error(errors[0])}", hint=INPUT_HINT
    ) from errors[0]


def make_cases(forward: Forward) -> list[Case]:
    """Return a case to trace, followed by cases with other values and all other sizes that the module accepts.

    Raises:
        ConfigError: The module accepts only one size of a dynamic dimension.
    """
    accepted = (sizes for sizes in _list_sizes(forward.signature) if _try_case(forward, sizes, _Values({})))
    traced = next((sizes for sizes in accepted if 1 not in sizes.values()), None)  # tracing treats 1 as a constant
    if traced is None:
        raise ConfigError("the model accepts only a size of 1 in a dynamic dimension", hint=INPUT_HINT)
    values = _choose_values(forward, traced)
    cases = [_run_case(forward, traced, values)]
    for seed, sizes in enumerate(_list_sizes(forward.signature), 1):
        if case := _try_case(forward, sizes, values, seed):
            cases.append(case)
    for name, size in traced.items():
        if all(case.sizes[name] == size for case in cases):
            raise ConfigError(
                f"dimension {name!r} is dynamic, but the model accepts only a size of {size}", hint=INPUT_HINT
            )
    return cases


def _list_sizes(signature: Signature) -> Iterator[dict[str, int]]:
    """Yield distinct sizes of the dynamic dimensions. Two lengths differ, unless only equal ones are left to try."""
    names, seen = signature.list_dimensions(), list[dict[str, int]]()
    lengths = [name for name in names if name != BATCH]
    for shift in (1, 0):
        for index, (batch_size, _) in enumerate(SIZES):
            sizes = {name: SIZES[(index + shift * i) % len(SIZES)][1] for i, name in enumerate(lengths)}
            sizes = ({BATCH: batch_size} if BATCH in names else {}) | sizes
            if sizes not in seen and (not seen or math.prod(sizes.values()) <= _MAX_POSITIONS):
                seen.append(sizes)
                yield sizes


def _choose_values(forward: Forward, sizes: Mapping[str, int]) -> _Values:
    """Return the widest distribution that the module accepts, such as a whole vocabulary for tokens."""
    tables = {layer.num_embeddings for layer in forward.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)}
    signed = _try_case(forward, sizes, _Values({}, signed=True)) is not None
    bounds: dict[str, int] = {}
    for one in forward.signature.inputs:
        if one.dtype.is_floating_point or _is_mask(one):
            continue
        for bound in [256] if one.dtype is torch.uint8 else sorted(tables | {2, 5}, reverse=True):
            if _try_case(forward, sizes, _Values(bounds | {one.name: bound}, signed)):
                bounds[one.name] = bound
                break
    return _Values(bounds, signed)


def _try_case(forward: Forward, sizes: Mapping[str, int], values: _Values, seed: int = 0) -> Case | None:
    with suppress(Exception):  # the module does not accept these inputs
        return _run_case(forward, sizes, values, seed)
    return None


def _run_case(forward: Forward, sizes: Mapping[str, int], values: _Values, seed: int = 0) -> Case:
    generator = torch.Generator().manual_seed(seed)
    inputs = {one.name: _draw(one, sizes, values, generator) for one in forward.signature.inputs}
    with torch.no_grad():
        outputs = forward(*(tensor.clone() for tensor in inputs.values()))  # a module may modify its inputs
    if not outputs or any(tensor.isnan().any() for tensor in outputs.values()):
        raise ValueError("the output has no tensor, or holds NaN")
    return Case(
        sizes,
        {name: tensor.numpy() for name, tensor in inputs.items()},
        {name: tensor.detach().numpy().copy() for name, tensor in outputs.items()},
    )


def _is_mask(one: Input) -> bool:
    return one.dtype is torch.bool or "mask" in one.name


def _draw(one: Input, sizes: Mapping[str, int], values: _Values, generator: torch.Generator) -> Tensor:
    shape = [sizes[size] if isinstance(size, str) else size for size in one.shape]
    if _is_mask(one) and shape:
        # Rows are padded on the right. Each has both values, since True can mean either a token or padding.
        lengths = torch.randint(1, max(2, shape[-1]), [*shape[:-1], 1], generator=generator)
        return (torch.arange(shape[-1]) < lengths).to(one.dtype)
    if one.dtype.is_floating_point:
        return (torch.randn if values.signed else torch.rand)(shape, generator=generator, dtype=one.dtype)
    if one.name not in values.bounds:
        return torch.ones(shape, dtype=one.dtype)
    tensor = torch.randint(values.bounds[one.name], shape, generator=generator, dtype=one.dtype)
    if tensor.numel() > 1:
        flat = tensor.view(-1)
        flat[0], flat[-1] = values.bounds[one.name] - 1, 0  # both ends of the range; 0 is the usual padding token
    return tensor
