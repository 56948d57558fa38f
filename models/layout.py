"""Model layouts: the ordered tensors of a model and their mapping to flat vectors.

Shape suffixes: D trainable values, B floating-point buffer values, C counters (integer buffers).
"""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import cached_property, lru_cache
from typing import Any

import numpy as np
import numpy.typing as npt

from ..errors import ConfigError, LayoutMismatch

MAX_TENSORS = 100_000
_SCAN_VALUES = 1 << 18  # per block, so that its mask stays in the cache
MAX_NAME_LENGTH = 512
MAX_VALUES = 1 << 40  # scalar values in one model
RESERVED_NAME = "__metadata__"  # reserved by safetensors
EXTRA_PREFIX = "foedus.extra/"  # marks an algorithm's vectors in the layout of an update; see add_extras
SCALE_NAME = "foedus_scale"  # the buffer of a ``Standardize`` layer, with each column's centre and scale

FLOAT_DTYPES = frozenset({"float16", "bfloat16", "float32", "float64"})
INTEGER_DTYPES = frozenset({"int8", "int16", "int32", "int64", "uint8", "bool"})


class Role(StrEnum):
    """A tensor's role in federated training."""

    TRAINABLE = "trainable"  # trained, and uploaded as a difference
    BUFFER = "buffer"  # floating-point state such as running means: averaged, never trained
    COUNTER = "counter"  # integer state such as num_batches_tracked: takes the maximum
    FROZEN = "frozen"  # part of the base: never trained, never sent back


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Name, shape, dtype (as the task uses it) and role of one tensor."""

    name: str
    shape: tuple[int, ...]
    dtype: str
    role: Role

    @property
    def size(self) -> int:
        """Number of values."""
        return math.prod(self.shape)

    @property
    def is_scale(self) -> bool:
        """Whether this is the buffer of a ``Standardize`` layer, which the server sets and no update holds."""
        return self.role is Role.BUFFER and self.name.rpartition(".")[2] == SCALE_NAME and self.shape[1:] == (2,)


@dataclass(frozen=True)
class Layout:
    """An ordered list of a model's tensors. Server and sites compare its digest to agree on the architecture.

    Tensors are sorted by role (trainable, buffer, counter, frozen) and otherwise keep the model's order, so each role
    occupies one contiguous range of the model file. Trainable values and buffers are sent as float32 and counters as
    int64, regardless of the task's dtypes.

    Attributes:
        tensors: The tensors.
        labels: The class names in the order of the model's outputs, if known. Equality and the digest ignore them.
        base_state: The JSON of the model's ``BaseState``, if it has one. They ignore it too.
        structure: The run's encoded ``Structure``, if it has one. They ignore it too, and no model file stores it.
        is_adapted: Whether a site has adapted the model, which is then not private. They ignore it too.
        needs_scale: Whether a ``Standardize`` layer is still to be measured. A model sets this from its values.

    Raises:
        ConfigError: a name is repeated, a dimension is negative, or a dtype is invalid for its role.
    """

    tensors: tuple[TensorSpec, ...]
    labels: tuple[str, ...] = field(default=(), compare=False)
    base_state: str = field(default="", compare=False, repr=False)
    structure: str = field(default="", compare=False, repr=False)
    is_adapted: bool = field(default=False, compare=False, repr=False)
    needs_scale: bool = field(default=False, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "tensors", tuple(sorted(self.tensors, key=_role_order)))
        if len(self.tensors) > MAX_TENSORS:
            raise ConfigError(f"the model has {len(self.tensors)} tensors, more than {MAX_TENSORS}")
        seen: set[str] = set()
        for tensor in self.tensors:
            _validate_tensor(tensor)
            if tensor.name in seen:
                raise ConfigError(f"the tensor name {tensor.name!r} occurs twice in the model")
            seen.add(tensor.name)
        if self.num_values > MAX_VALUES:
            raise ConfigError(f"the model has more than {MAX_VALUES} values")
        if not self.num_trainable:
            raise ConfigError("the model has no trainable tensor", hint="mark at least one as trainable")

    def with_structure(self, structure: str | None) -> Layout:
        """Return the layout with an encoded structure, or as it is if there is none."""
        return replace(self, structure=structure) if structure else self

    def with_needs_scale(self, needs_scale: bool) -> Layout:
        """Return the layout of a model with or without its scale."""
        if needs_scale == self.needs_scale or not self.num_columns:
            return self
        return replace(self, needs_scale=needs_scale)

    def of(self, role: Role) -> tuple[TensorSpec, ...]:
        """Return the tensors with this role, in order."""
        return tuple(tensor for tensor in self.tensors if tensor.role is role)

    def count(self, role: Role) -> int:
        """Return the total number of values in the tensors with this role."""
        return sum(tensor.size for tensor in self.of(role))

    @cached_property
    def num_trainable(self) -> int:
        """Number of trainable values, D."""
        return self.count(Role.TRAINABLE)

    @property
    def num_values(self) -> int:
        """Number of values in all tensors."""
        return sum(tensor.size for tensor in self.tensors)

    @cached_property
    def num_buffers(self) -> int:
        """Number of floating-point buffer values, B."""
        return self.count(Role.BUFFER)

    @cached_property
    def num_columns(self) -> int:
        """Number of columns of all ``Standardize`` layers."""
        return sum(tensor.shape[0] for tensor in self.tensors if tensor.is_scale)

    @property
    def num_sent_buffers(self) -> int:
        """Number of buffer values in an update. The remaining ones are those of ``Standardize`` layers."""
        return self.num_buffers - 2 * self.num_columns

    @cached_property
    def num_counters(self) -> int:
        """Number of integer counters, C."""
        return self.count(Role.COUNTER)

    @property
    def extras(self) -> tuple[TensorSpec, ...]:
        """The leading buffers that are an algorithm's extras. The layout of a model has none."""
        return tuple(tensor for tensor in self.of(Role.BUFFER) if tensor.name.startswith(EXTRA_PREFIX))

    @cached_property
    def num_extras(self) -> int:
        """Number of values in ``extras``."""
        return sum(tensor.size for tensor in self.extras)

    @property
    def update_bytes(self) -> int:
        """Exact size of one update on the wire: D and B as float32, C as int64."""
        return 4 * (self.num_trainable + self.num_buffers) + 8 * self.num_counters

    @cached_property
    def digest(self) -> str:
        """SHA-256 of the canonical JSON of the tensors."""
        return hashlib.sha256(self.to_json().encode()).hexdigest()

    def to_json(self) -> str:
        """Return the canonical JSON: an ordered list of [name, shape, dtype, role]."""
        rows = [[t.name, list(t.shape), t.dtype, t.role.value] for t in self.tensors]
        return json.dumps(rows, separators=(",", ":"), ensure_ascii=True)

    @staticmethod
    @lru_cache(maxsize=4)  # all models of a run share one layout
    def from_json(text: str) -> Layout:
        """Parse the output of ``to_json``; raise ConfigError if the text is not a layout."""
        try:
            rows = json.loads(text)
            tensors = tuple(
                TensorSpec(str(name), tuple(int(n) for n in shape), str(dtype), Role(role))
                for name, shape, dtype, role in rows
            )
        except (ValueError, TypeError, OverflowError, RecursionError) as error:
            raise ConfigError(f"cannot parse the model's list of tensor names, shapes and dtypes: {error}") from None
        return Layout(tensors)

    def require(self, other: Layout, whose: str) -> None:
        """Raise LayoutMismatch at the first tensor that differs. ``whose`` describes ``other`` in the message."""
        if self.digest == other.digest:
            return
        mine = {tensor.name: tensor for tensor in self.tensors}
        theirs = {tensor.name: tensor for tensor in other.tensors}
        for name in [*mine, *theirs]:
            ours, got = mine.get(name), theirs.get(name)
            if ours != got:
                raise LayoutMismatch(
                    f"{whose} differs from the run's model at tensor {name!r}: "
                    f"{_describe(got)} instead of {_describe(ours)}",
                    hint="use the same model architecture as the run's initial model, or submit a new run",
                )
        raise LayoutMismatch(f"{whose} orders its tensors differently from the run's model")

    def flatten(self, arrays: Mapping[str, npt.ArrayLike], role: Role) -> npt.NDArray[Any]:
        """Concatenate the tensors of ``role`` into one vector: float32, or int64 for counters.

        Raises:
            LayoutMismatch: a tensor is missing or has the wrong shape.
        """
        dtype = np.int64 if role is Role.COUNTER else np.float32
        flat = np.empty(self.count(role), dtype)
        offset = 0
        for tensor in self.of(role):
            if tensor.name not in arrays:
                raise LayoutMismatch(f"tensor {tensor.name!r} is missing")
            value = np.asarray(arrays[tensor.name])
            if value.shape != tensor.shape:
                raise LayoutMismatch(f"tensor {tensor.name!r} has shape {value.shape}, expected {tensor.shape}")
            flat[offset : offset + tensor.size] = value.reshape(-1)
            offset += tensor.size
        return flat

    def unflatten(self, flat: npt.NDArray[Any], role: Role) -> dict[str, npt.NDArray[Any]]:
        """Split ``flat`` into views by tensor name; raise LayoutMismatch if it has the wrong length."""
        if flat.shape != (self.count(role),):
            raise LayoutMismatch(
                f"the model's flattened {role} vector has shape {flat.shape}, expected ({self.count(role)},)"
            )
        views: dict[str, npt.NDArray[Any]] = {}
        offset = 0
        for tensor in self.of(role):
            views[tensor.name] = flat[offset : offset + tensor.size].reshape(tensor.shape)
            offset += tensor.size
        return views


def infer_layout(arrays: Mapping[str, npt.NDArray[Any]], roles: Mapping[str, Role] | None = None) -> Layout:
    """Infer a layout from named arrays. Floats are trainable and integers are counters, unless set in ``roles``."""
    roles = roles or {}
    return Layout(tuple(_spec(name, array, roles.get(name)) for name, array in arrays.items()))


def drop_frozen(layout: Layout) -> Layout:
    """Return the layout without its frozen tensors."""
    return Layout(tuple(tensor for tensor in layout.tensors if tensor.role is not Role.FROZEN))


def add_extras(layout: Layout, sizes: Mapping[str, int]) -> Layout:
    """Return the layout of an update that also carries an algorithm's extra vectors, given their sizes by name.

    They become the first buffers, so they are validated, masked and averaged like those, and never clipped.
    """
    extras = [TensorSpec(EXTRA_PREFIX + name, (size,), "float32", Role.BUFFER) for name, size in sizes.items()]
    if not extras and not layout.num_columns:
        return layout
    return Layout((*extras, *(tensor for tensor in layout.tensors if not tensor.is_scale)))


def stored_dtype(tensor: TensorSpec) -> str:
    """Return a tensor's dtype in a file: float32, int64, or the original dtype of a frozen tensor."""
    if tensor.role is Role.FROZEN:
        return tensor.dtype
    return "int64" if tensor.role is Role.COUNTER else "float32"


def stored_bytes(tensor: TensorSpec) -> int:
    """Return a tensor's size in a file."""
    dtype = stored_dtype(tensor)
    return tensor.size * (2 if dtype == "bfloat16" else np.dtype(dtype).itemsize)


def has_statistics(layout: Layout, buffers_B: npt.NDArray[Any]) -> bool:
    """Return whether a model has running means, such as BatchNorm's, and all of them are trained."""
    means = [one for name, one in layout.unflatten(buffers_B, Role.BUFFER).items() if name.endswith("running_mean")]
    return bool(means) and all(one.any() for one in means)


def first_not_finite(values: npt.NDArray[Any]) -> int | None:
    """Return the index of the first NaN or infinity, or None."""
    flat = values.reshape(-1)
    for start in range(0, flat.size, _SCAN_VALUES):
        finite = np.isfinite(flat[start : start + _SCAN_VALUES])
        if not finite.all():
            return start + int(finite.argmin())
    return None


def names(tensors: Iterable[TensorSpec]) -> tuple[str, ...]:
    """Return the tensors' names, in order."""
    return tuple(tensor.name for tensor in tensors)


def _spec(name: str, array: npt.NDArray[Any], role: Role | None) -> TensorSpec:
    dtype = str(array.dtype)
    if role is None:
        role = Role.TRAINABLE if dtype in FLOAT_DTYPES else Role.COUNTER
    return TensorSpec(name, tuple(array.shape), dtype, role)


def _role_order(tensor: TensorSpec) -> tuple[int, bool]:
    return list(Role).index(tensor.role), tensor.is_scale


def _validate_tensor(tensor: TensorSpec) -> None:
    name = tensor.name
    if not name or len(name) > MAX_NAME_LENGTH or not name.isprintable() or name == RESERVED_NAME:
        raise ConfigError(f"{name[:80]!r} is not a valid tensor name")
    if any(n < 0 for n in tensor.shape) or len(tensor.shape) > 32:
        raise ConfigError(f"tensor {tensor.name!r} has the invalid shape {tensor.shape}")
    allowed = {
        Role.TRAINABLE: FLOAT_DTYPES,
        Role.BUFFER: FLOAT_DTYPES,
        Role.COUNTER: INTEGER_DTYPES,
        Role.FROZEN: FLOAT_DTYPES | INTEGER_DTYPES,
    }[tensor.role]
    if tensor.dtype not in allowed:
        raise ConfigError(
            f"tensor {tensor.name!r} has dtype {tensor.dtype}, which is not supported for {tensor.role} tensors",
            hint=f"use one of {', '.join(sorted(allowed))}",
        )


def _describe(tensor: TensorSpec | None) -> str:
    if tensor is None:
        return "absent"
    return f"{tensor.role} {tensor.dtype}{list(tensor.shape)}"
