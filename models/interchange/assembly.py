"""Build a model from a checkpoint's matched tensors, in the task's order and dtypes."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError, LayoutMismatch
from ..base_state import BaseState
from ..frozen_base import FrozenBase, Manifest, hash_tensor
from ..layout import FLOAT_DTYPES, Layout, Role, TensorSpec, first_not_finite
from ..modelfile import Model
from .checkpoint import FLOAT_CODES, Checkpoint, StoredTensor
from .matching import Match, format_names
from .schema import Fill, ModelSchema

T = TypeVar("T")


def assemble_model(schema: ModelSchema, match: Match, *, seed: int, initial: Model | None = None) -> Model:
    """Convert the matched tensors. Frozen ones are read on access, so the checkpoint must stay in place.

    Tensors that the checkpoint lacks come from the task's ``initial`` model. Without one, new tensors are drawn from
    ``seed``, and the base is named by the schema's digests.

    Raises:
        ConfigError: a value is not finite in the task's dtype, or a tensor needs the task's code.
        LayoutMismatch: weights that the task ties differ in the checkpoint.
    """
    base_state = initial.layout.base_state if initial else BaseState(schema.state_sha256).to_json()
    layout = replace(schema.layout, base_state=base_state)
    specs = {spec.name: spec for spec in layout.tensors}
    positions = {name: position for position, name in enumerate(specs)}
    own = initial.arrays() if initial else {}
    named = set() if initial else {name for name in match.base if name in schema.digests}
    absent = [] if initial else [name for name in (*match.new, *match.base) if name not in named]
    unusable = {name for name in match.base if not schema.get_rule(name).optional}
    if unknown := [name for name in absent if name in unusable or schema.get_rule(name).fill is None]:
        raise ConfigError(
            f"the checkpoint lacks tensors whose values only the task's code can supply: {format_names(unknown)}",
            hint="run 'foedus task init TASK FILE --model SOURCE' where the task is installed, and submit FILE",
        )

    def read(name: str) -> npt.NDArray[Any]:
        if name in match.sources:
            return _read_source(specs[name], match.sources[name])
        if initial:
            return own[name]
        return _draw(
            specs[name], schema.get_rule(name).fill, np.random.default_rng([seed % (1 << 64), positions[name]])
        )

    def read_frozen(name: str) -> bytes:
        if initial and name not in match.sources:
            return initial.frozen[name]
        return encode_tensor(specs[name], read(name))

    held = dict.fromkeys(spec.name for spec in layout.of(Role.FROZEN) if spec.name not in named)
    frozen: Mapping[str, bytes] = _LazyMapping(held, read_frozen)
    if named:
        digests = {name: schema.digests[name] for name in named} | {name: hash_tensor(frozen[name]) for name in held}
        frozen = FrozenBase(Manifest(layout, digests), included=frozen)
    return Model.of(layout, _LazyMapping(dict.fromkeys(specs), read), frozen)


def guess_layout(checkpoint: Checkpoint) -> Layout:
    """Return a layout in which all of a checkpoint's floating-point tensors are trained, for estimates of size."""
    kinds = {True: ("float32", Role.TRAINABLE), False: ("int64", Role.COUNTER)}
    stored = checkpoint.tensors.items()
    return Layout(tuple(TensorSpec(name, tensor.shape, *kinds[tensor.dtype in FLOAT_CODES]) for name, tensor in stored))


@dataclass(frozen=True, eq=False)
class _LazyMapping(Mapping[str, T]):
    names: Mapping[str, None]
    read: Callable[[str], T]

    def __getitem__(self, name: str) -> T:
        if name not in self.names:
            raise KeyError(name)
        return self.read(name)

    def __contains__(self, name: object) -> bool:
        return name in self.names

    def __iter__(self) -> Iterator[str]:
        return iter(self.names)

    def __len__(self) -> int:
        return len(self.names)


def _read_source(spec: TensorSpec, sources: Sequence[StoredTensor]) -> npt.NDArray[Any]:
    first, values = sources[0], sources[0].read()
    for other in sources[1:]:
        if not np.array_equal(values, other.read(), equal_nan=values.dtype.kind == "f"):
            raise LayoutMismatch(
                f"{first.key} and {other.key} differ in {other.path}, but are one tensor in the task's model",
                hint="build the task's model without tying them, as with tie_word_embeddings=False",
            )
    if spec.dtype not in FLOAT_DTYPES:
        if not np.array_equal(values.astype(spec.dtype), values):
            raise ConfigError(f"tensor {first.key!r} of {first.path} holds a value that does not fit {spec.dtype}")
        return values
    with np.errstate(over="ignore", invalid="ignore"):
        narrow = values.astype(np.float32 if spec.dtype == "bfloat16" else spec.dtype, copy=False)
        # Frozen tensors are never aggregated, and some hold infinite masks.
        valid = first_not_finite(narrow) is None or (
            spec.role is Role.FROZEN
            and np.array_equal(np.isinf(narrow), np.isinf(values))
            and not np.isnan(values).any()
        )
    if not valid:
        raise ConfigError(f"{first.path} holds a value that is not finite as {spec.dtype} in tensor {first.key!r}")
    return values


def encode_tensor(spec: TensorSpec, values: npt.NDArray[Any]) -> bytes:
    """Return the bytes of a frozen tensor with these values."""
    if spec.dtype != "bfloat16":
        return values.astype(spec.dtype, copy=False).tobytes()
    bits = np.ascontiguousarray(values, np.float32).reshape(-1).view(np.uint32)
    return ((bits + (0x7FFF + ((bits >> 16) & 1))) >> 16).astype("<u2").tobytes()  # rounds to nearest, ties to even


def _draw(spec: TensorSpec, fill: Fill | None, rng: np.random.Generator) -> npt.NDArray[np.float32]:
    if fill != "uniform":
        return np.full(spec.shape, fill == "ones", np.float32)
    bound = 1 / math.sqrt(max(math.prod(spec.shape[1:]), 1))  # the default of nn.Linear and of LoRA's factor A
    return rng.uniform(-bound, bound, spec.shape).astype(np.float32)
