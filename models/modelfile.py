"""In-memory models and their safetensors files.

Any safetensors reader can open these files. Tensors are stored in ``Layout`` order, so trainable values, buffers and
counters each occupy a contiguous byte range (a window) and can be streamed without loading the whole model. The forms
of a file differ in the frozen tensors that follow:

- A *whole* file holds all of them.
- A *partial* file lists their digests and holds only some, or none.
- A *round* file holds none, and its header has a constant size: it names a manifest in a store (see ``frozen_base``).
  Servers and sites keep and exchange this form if the base is large.

The header of a whole or partial file may list class names, and fingerprints of the base (see ``base_state``). A server
keeps both beside the run, and its files have none, so all sites compute the same sizes and digests.

Shape suffixes: D trainable values, B floating-point buffer values, C counters (integer buffers).
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import struct
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, BinaryIO

import numpy as np
import numpy.typing as npt

from ..core.class_names import Names, format_names, parse_names, validate_names
from ..core.file_views import map_file
from ..core.files import atomic_write, sha256_file, storage_errors
from ..errors import ConfigError, Corrupt, LayoutMismatch
from .base_state import BaseState
from .frozen_base import FrozenBase, Manifest, Raw, TensorViews, hash_tensor, is_digest, view_base
from .layout import Layout, Role, TensorSpec, first_not_finite
from .layout import stored_bytes as stored_bytes
from .layout import stored_dtype as stored_dtype

MAX_HEADER_BYTES = 64 << 20
LAYOUT_KEY = "foedus.layout"
LABELS_KEY = "foedus.labels"
BASE_STATE_KEY = "foedus.base_state"
ADAPTED_KEY = "foedus.adapted"
NOT_PRIVATE = "This model is not private: it was adapted to a site's records without noise. Protect it like them."
DIGESTS_KEY = "foedus.frozen"  # in a partial file
BASE_KEY, MANIFEST_BYTES_KEY = "foedus.base", "foedus.manifest_bytes"  # in a round file
ENCRYPTED_KEY = "foedus.encrypted"  # in a model of a homomorphic run, which is not a model file
STORE_NAME = "frozen-base"  # a round file's store is this folder beside it, or else the file's own folder
SMALL_BASE_BYTES = 32 << 10
BLOCK_BYTES = 1 << 20

_CODES = {  # safetensors dtype codes
    "float16": "F16",
    "bfloat16": "BF16",
    "float32": "F32",
    "float64": "F64",
    "int8": "I8",
    "int16": "I16",
    "int32": "I32",
    "int64": "I64",
    "uint8": "U8",
    "bool": "BOOL",
}


def header(layout: Layout) -> bytes:
    """Build the safetensors header of a whole file, padded so that the data is aligned to 8 bytes."""
    return _build_whole_header(layout, layout.labels, layout.base_state, layout.is_adapted)


@lru_cache(maxsize=4)  # all models of a run share one layout
def _build_whole_header(layout: Layout, labels: Names, base_state: str, is_adapted: bool = False) -> bytes:
    metadata = {LAYOUT_KEY: layout.to_json(), LABELS_KEY: format_names(labels), BASE_STATE_KEY: base_state}
    metadata[ADAPTED_KEY] = NOT_PRIVATE if is_adapted else ""
    return _encode_header(metadata, layout.tensors)


def partial_header(manifest: Manifest, omitted: Collection[str]) -> bytes:
    """Build the header of a partial file without the frozen tensors in ``omitted``."""
    metadata = {LAYOUT_KEY: manifest.layout.to_json(), DIGESTS_KEY: manifest.digests_json}
    metadata[LABELS_KEY] = format_names(manifest.layout.labels)
    metadata[BASE_STATE_KEY] = manifest.layout.base_state
    metadata[ADAPTED_KEY] = NOT_PRIVATE if manifest.layout.is_adapted else ""
    return _encode_header(metadata, (tensor for tensor in manifest.layout.tensors if tensor.name not in omitted))


def round_header(manifest: Manifest) -> bytes:
    """Build the header of a round file, which has one flat tensor per role."""
    roles = (Role.TRAINABLE, Role.BUFFER, Role.COUNTER)
    return _encode_header(
        {BASE_KEY: manifest.sha256, MANIFEST_BYTES_KEY: str(len(manifest.content))},
        (TensorSpec(role.value, (manifest.layout.count(role),), "", role) for role in roles),
    )


def read_manifest_digest(path: Path) -> str | None:
    """Return the digest of the manifest that a round file needs, or None for another model file."""
    named = _parse_base_name(_read_header(path)[0].get("__metadata__"), path)
    return None if named is None else named[0]


def model_bytes(layout: Layout) -> int:
    """Return the exact size of a whole model file with this layout."""
    return len(header(layout)) + sum(stored_bytes(tensor) for tensor in layout.tensors)


def has_large_base(layout: Layout) -> bool:
    """Return whether runs use round files: a whole file would exceed the other tensors by over 32 kB plus 5%."""
    return bool(layout.of(Role.FROZEN)) and _stored_bytes(layout) > 1.05 * layout.update_bytes + SMALL_BASE_BYTES


def _stored_bytes(layout: Layout) -> int:
    """Return the size of a whole file at a server, which has no class names or fingerprints."""
    return len(_build_whole_header(layout, (), "")) + sum(stored_bytes(tensor) for tensor in layout.tensors)


def round_bytes(layout: Layout) -> int:
    """Return the size of the model file that a site downloads in each round."""
    if not has_large_base(layout):
        return _stored_bytes(layout)
    return len(round_header(Manifest.of(layout, ["0" * 64] * len(layout.of(Role.FROZEN))))) + layout.update_bytes


@dataclass(frozen=True, slots=True, eq=False)
class Model:
    """A model in memory, as flat vectors.

    Attributes:
        layout: Names, shapes and roles of its tensors.
        trainable_D: Trainable values, float32.
        buffers_B: Floating-point buffers, float32.
        counters_C: Integer counters, int64.
        frozen: Raw little-endian bytes of each frozen tensor in its original dtype, by name. If the model only names
            its base, or has views of it, this is a ``FrozenBase``, which reads and verifies a tensor on access.
    """

    layout: Layout
    trainable_D: npt.NDArray[np.float32]
    buffers_B: npt.NDArray[np.float32]
    counters_C: npt.NDArray[np.int64]
    frozen: Mapping[str, bytes]

    def __post_init__(self) -> None:
        if self.layout.num_columns:
            object.__setattr__(self, "layout", _mark_scale(self.layout, self.scale))

    @property
    def scale(self) -> npt.NDArray[np.float32]:
        """The buffers of the model's ``Standardize`` layers."""
        return self.buffers_B[self.layout.num_sent_buffers :]

    def with_scale(self, scale_S: npt.NDArray[np.float32]) -> Model:
        """Return the model with these buffers in its ``Standardize`` layers."""
        if not self.layout.num_columns:
            return self
        return replace(self, buffers_B=np.concatenate([self.buffers_B[: self.layout.num_sent_buffers], scale_S]))

    @property
    def base(self) -> FrozenBase | None:
        """The base that the model names by digest, or None if the model holds a copy of its frozen tensors."""
        return self.frozen if isinstance(self.frozen, FrozenBase) else None

    @staticmethod
    def of(layout: Layout, arrays: Mapping[str, npt.ArrayLike], frozen: Mapping[str, bytes] | None = None) -> Model:
        """Build a model by copying named arrays. Frozen tensors may be given as raw bytes in ``frozen``.

        Raises:
            LayoutMismatch: a tensor is missing or has the wrong shape.
        """
        tensors = layout.of(Role.FROZEN)
        if frozen is None or isinstance(frozen, dict) or not all(tensor.name in frozen for tensor in tensors):
            frozen = dict(frozen or {})  # other mappings may be lazy, and are kept
            for tensor in tensors:
                if tensor.name not in frozen:
                    frozen[tensor.name] = np.ascontiguousarray(arrays[tensor.name], dtype=tensor.dtype).tobytes()
                _read_frozen(frozen, tensor)
        return Model(
            layout,
            layout.flatten(arrays, Role.TRAINABLE),
            layout.flatten(arrays, Role.BUFFER),
            layout.flatten(arrays, Role.COUNTER),
            frozen,
        )

    def with_labels(self, labels: Iterable[str]) -> Model:
        """Return the model with these class names, in the order of its outputs. The tensors are shared."""
        names = validate_names(tuple(labels))
        if names == self.layout.labels:
            return self
        return replace(self, layout=replace(self.layout, labels=names))

    def with_base_state(self, base_state: str) -> Model:
        """Return the model with this JSON of a ``BaseState``. The tensors are shared."""
        if base_state == self.layout.base_state:
            return self
        return replace(self, layout=replace(self.layout, base_state=base_state))

    def with_adapted(self, is_adapted: bool) -> Model:
        """Return the model with or without the mark of an adapted model, which foedus refuses to upload."""
        if is_adapted == self.layout.is_adapted:
            return self
        return replace(self, layout=replace(self.layout, is_adapted=is_adapted))

    def arrays(self) -> dict[str, npt.NDArray[Any]]:
        """Return views of all tensors except the frozen ones, by name."""
        return {
            **self.layout.unflatten(self.trainable_D, Role.TRAINABLE),
            **self.layout.unflatten(self.buffers_B, Role.BUFFER),
            **self.layout.unflatten(self.counters_C, Role.COUNTER),
        }


@dataclass(frozen=True, slots=True)
class ModelFile:
    """A model file whose tensors are read on demand.

    Attributes:
        path: The file.
        layout: All tensors of the model, including the frozen ones that the file only names.
        data_offset: The byte at which the first tensor starts.
        base: The base that a partial or round file names, or None for a whole file.
        omitted: The names of the frozen tensors that are not in the file.
    """

    path: Path
    layout: Layout
    data_offset: int
    base: FrozenBase | None = field(default=None, compare=False, repr=False)
    omitted: frozenset[str] = field(default=frozenset(), repr=False)

    @staticmethod
    def open(path: Path) -> ModelFile:
        """Read and validate the header.

        A safetensors file from another tool is accepted if it holds only float32 tensors followed by int64 tensors.
        These become trainable tensors and counters, in file order.

        Raises:
            ConfigError: the file is missing, is not in safetensors format, or has an unsupported layout.
            Corrupt: the manifest of a round file is missing or damaged.
        """
        table, data_offset, size = _read_header(path)
        layout, base, omitted = _parse_header(table, path)
        if data_offset + sum(stored_bytes(t) for t in layout.tensors if t.name not in omitted) != size:
            raise ConfigError(f"{path} is truncated or has trailing bytes ({size} bytes)")
        file = ModelFile(path, layout, data_offset, base, omitted)
        if not layout.num_columns:
            return file
        return replace(file, layout=_mark_scale(layout, file.read_scale()))

    def read_scale(self) -> npt.NDArray[np.float32]:
        """Read ``Model.scale``."""
        if not self.layout.num_columns:
            return np.zeros(0, np.float32)
        return np.array(self.mapped(Role.BUFFER)[self.layout.num_sent_buffers :])

    @property
    def is_round_file(self) -> bool:
        """Whether the file depends on a store for its layout and base."""
        return self.base is not None and self.base.store is not None

    def build_header(self) -> bytes:
        """Build the header of another file with the same layout, form and base."""
        if self.base is None:
            return header(self.layout)
        manifest = self.base.manifest
        return round_header(manifest) if self.is_round_file else partial_header(manifest, self.omitted)

    def blocks_with_labels(self, labels: Names, base_state: str = "") -> Iterator[bytes]:
        """Yield this whole or partial file with other class names and fingerprints."""
        layout = replace(self.layout, labels=labels, base_state=base_state)
        if self.base is None:
            yield header(layout)
        else:
            yield partial_header(Manifest(layout, self.base.digests), self.omitted)
        yield from _read_blocks(self.path, self.data_offset, self.path.stat().st_size - self.data_offset)

    def offsets(self) -> dict[str, int]:
        """Return the byte offset of each tensor that is in the file, by name."""
        return dict(_list_offsets(self))

    def holds(self, name: str) -> bool:
        """Return whether a tensor is in the file or in its store."""
        return name not in self.omitted or (self.base is not None and self.base.holds(name))

    def locate(self, name: str) -> tuple[Path, int]:
        """Return the file and byte offset of any tensor's values, unverified, or raise BaseUnavailable."""
        if self.base is None or name not in self.omitted:
            return self.path, _list_offsets(self)[name]
        if (path := self.base.find(name)) is None:
            raise self.base.mismatch_error([name])
        return path, 0

    def window(self, role: Role) -> tuple[int, int]:
        """Return the byte offset and length of the file's tensors with this role."""
        start = self.data_offset
        for tensor in self.layout.tensors:
            if tensor.role is role:
                break
            start += stored_bytes(tensor)
        return start, sum(stored_bytes(tensor) for tensor in self.layout.of(role) if tensor.name not in self.omitted)

    def vector(self, role: Role) -> npt.NDArray[Any]:
        """Read a role's values into one vector: float32, or int64 for counters."""
        dtype = np.dtype(np.int64 if role is Role.COUNTER else np.float32)
        start, length = self.window(role)
        flat = np.fromfile(self.path, dtype, length // dtype.itemsize, offset=start)
        if flat.nbytes != length:
            raise Corrupt(f"the model file {self.path} is shorter than its header says")
        return flat

    def mapped(self, role: Role) -> npt.NDArray[Any]:
        """Memory-map a role's values copy-on-write, so that writes never reach the file."""
        dtype = np.dtype(np.int64 if role is Role.COUNTER else np.float32)
        start, length = self.window(role)
        if not length:
            return np.empty(0, dtype)
        return np.memmap(self.path, dtype, "c", start, (length // dtype.itemsize,))

    def frozen_bytes(self) -> Iterator[bytes]:
        """Yield the bytes of the file's frozen tensors in blocks."""
        return _read_blocks(self.path, *self.window(Role.FROZEN))

    def tensor_bytes(self, tensor: TensorSpec) -> Iterator[bytes]:
        """Yield the bytes of a tensor in blocks, wherever it is stored."""
        return _read_blocks(*self.locate(tensor.name), stored_bytes(tensor))

    def manifest(self) -> Manifest:
        """Return the manifest of the model's base, hashing the frozen tensors that are in the file.

        Raises:
            ConfigError: a tensor of a partial file does not match its listed digest.
        """
        held = (tensor for tensor in self.layout.of(Role.FROZEN) if tensor.name not in self.omitted)
        digests = {tensor.name: hash_blocks(self.tensor_bytes(tensor)) for tensor in held}
        if self.base is None:
            return Manifest(self.layout, digests)
        for name, digest in digests.items():
            if digest != self.base.digests[name]:
                raise ConfigError(f"the model file's frozen tensor {name!r} does not match its listed digest")
        return self.base.manifest

    def round_blocks(self, manifest: Manifest) -> Iterator[bytes]:
        """Yield the round file of this model, given its ``manifest()``."""
        yield round_header(manifest)
        yield from _read_blocks(self.path, self.data_offset, self.layout.update_bytes)

    def read_values(self) -> Model:
        """Load everything but the frozen tensors."""
        return Model(self.layout, self.vector(Role.TRAINABLE), self.vector(Role.BUFFER), self.vector(Role.COUNTER), {})

    def read(self) -> Model:
        """Load the file into memory. Frozen tensors that it only names are read on access."""
        start, _ = self.window(Role.FROZEN)
        held: dict[str, bytes] = {}
        with self.path.open("rb") as file:
            file.seek(start)
            for tensor in self.layout.of(Role.FROZEN):
                if tensor.name not in self.omitted:
                    held[tensor.name] = file.read(stored_bytes(tensor))
        frozen = held if self.base is None else FrozenBase(self.base.manifest, self.base.store, held)
        return replace(self.read_values(), frozen=frozen)

    def view(self) -> Model:
        """Like ``read``, but map the frozen tensors. The file may then be replaced or deleted, but not overwritten."""
        with storage_errors(f"mapping {self.path}"):
            content = map_file(self.path)
        held, offsets = TensorViews(), self.offsets()
        for tensor in self.layout.of(Role.FROZEN):
            if tensor.name not in self.omitted:
                held[tensor.name] = content[offsets[tensor.name] :][: stored_bytes(tensor)]
        if self.base is None:
            return replace(self.read_values(), frozen=view_base(self.layout, held))
        return replace(self.read_values(), frozen=FrozenBase(self.base.manifest, self.base.store, held))

    def require_finite(self) -> None:
        """Raise ConfigError, naming the tensor, if a trainable value or buffer is NaN or infinite."""
        for role in (Role.TRAINABLE, Role.BUFFER):
            for name, values in self.layout.unflatten(self.vector(role), role).items():
                if first_not_finite(values) is not None:
                    raise ConfigError(f"{self.path} holds a value that is not finite in tensor {name!r}")

    def digest(self) -> str:
        """Return the file's hex SHA-256."""
        return sha256_file(self.path)

    def round_digest(self) -> str:
        """Return the hex SHA-256 of the model's round file, by which a run with a large base identifies it."""
        return hash_blocks(self.round_blocks(self.manifest()))


def _mark_scale(layout: Layout, scale_S: npt.NDArray[np.float32]) -> Layout:
    return layout.with_needs_scale(not scale_S[1::2].all())


def write_model(path: Path, model: Model, *, durable: bool = True, omit: Collection[str] = ()) -> ModelFile:
    """Write ``model`` to ``path`` atomically, and sync it if ``durable``. Only its owner can read the file.

    The frozen tensors in ``omit`` are only named by digest, and so are those of a named base that are not at hand.

    Raises:
        ConfigError: a name in ``omit`` is not that of a frozen tensor.
        StoreError: writing failed.
    """
    head, omitted = _plan_file(model, omit)
    with atomic_write(path, durable=durable) as file:
        file.writelines(_blocks(head, model, omitted))
    return ModelFile.open(path) if omitted else ModelFile(path, model.layout, len(head))


def write_with_labels(file: ModelFile, labels: Names, path: Path, base_state: str = "") -> Path:
    """Copy a whole or partial file to ``path``, which may be its own, with other class names and fingerprints."""
    with atomic_write(path) as target:
        target.writelines(file.blocks_with_labels(labels, base_state))
    return path


def model_sha256(model: Model) -> str:
    """Return the hex SHA-256 of the file that ``write_model`` would write."""
    head, omitted = _plan_file(model, ())
    return hash_blocks(_blocks(head, model, omitted))


def write_round_model(path: Path, model: Model, *, durable: bool = True) -> ModelFile:
    """Write a round file, linked to the store of the model's base. Without a store, call ``write_model``."""
    base = model.base
    if base is None or base.store is None:
        return write_model(path, model, durable=durable)
    if _find_store(path).resolve() != base.store.resolve():
        with storage_errors(f"linking {path.parent} to the frozen base"):
            (path.parent / STORE_NAME).unlink(missing_ok=True)
            (path.parent / STORE_NAME).symlink_to(os.path.relpath(base.store.resolve(), path.parent.resolve()))
    with atomic_write(path, durable=durable) as file:
        file.writelines(_blocks(round_header(base.manifest), model, base))
    return ModelFile.open(path)


def round_sha256(model: Model) -> str:
    """Return the hex SHA-256 of the file that ``write_round_model`` would write."""
    if model.base is None or model.base.store is None:
        return model_sha256(model)
    return hash_blocks(_blocks(round_header(model.base.manifest), model, model.base))


def read_base_name(path: Path) -> tuple[str, int] | None:
    """Return the digest and size of the manifest that a round file needs, or None for a file of another form."""
    return _parse_base_name(_read_header(path)[0].get("__metadata__"), path)


def parse_base_name(content: bytes) -> tuple[str, int]:
    """Return the digest and size of the manifest that a round file in memory needs, or raise ConfigError."""
    label = Path("the received model")
    if (named := _parse_base_name(_read_table(io.BytesIO(content), label)[0].get("__metadata__"), label)) is None:
        raise ConfigError(f"{label} does not name its frozen base")
    return named


def parse_round_model(content: bytes, store: Path) -> Model:
    """Read a round file from memory, given the store of its base. Raises the errors of ``ModelFile.open``."""
    manifest = Manifest.read(store, parse_base_name(content)[0])
    layout, start = manifest.layout, len(content) - manifest.layout.update_bytes
    if content[:start] != round_header(manifest):
        raise ConfigError("the received model does not match the foedus model format")
    values = np.frombuffer(content, np.float32, layout.count(Role.TRAINABLE) + layout.count(Role.BUFFER), start)
    trainable_D, buffers_B = np.split(values.copy(), [layout.count(Role.TRAINABLE)])
    counters_C = np.frombuffer(content, np.int64, offset=start + values.nbytes).copy()
    return Model(layout, trainable_D, buffers_B, counters_C, FrozenBase(manifest, store.resolve()))


def hash_blocks(blocks: Iterable[Raw]) -> str:
    """Return the hex SHA-256 of the concatenated blocks."""
    digest = hashlib.sha256()
    for block in blocks:
        digest.update(block)
    return digest.hexdigest()


def _plan_file(model: Model, omit: Collection[str]) -> tuple[bytes, set[str]]:
    """Return the header of a whole or partial file, and the tensors that it omits."""
    base, tensors = model.base, model.layout.of(Role.FROZEN)
    if unknown := set(omit) - {tensor.name for tensor in tensors}:
        raise ConfigError(f"{min(unknown)!r} is not a frozen tensor of the model, so it cannot be omitted")
    omitted = {*omit, *(base.list_missing() if base is not None and base.build is None else ())}
    if not omitted:
        return header(model.layout), omitted
    digests = {t.name: hash_tensor(_read_frozen(model.frozen, t)) for t in tensors} if base is None else base.digests
    return partial_header(Manifest(model.layout, digests), omitted), omitted


def _blocks(head: bytes, model: Model, omitted: Collection[str]) -> Iterator[Raw]:
    yield head
    for vector in (model.trainable_D, model.buffers_B, model.counters_C):
        yield np.ascontiguousarray(vector).data.cast("B") if len(vector) else b""
    for tensor in model.layout.of(Role.FROZEN):
        if tensor.name not in omitted:
            yield _read_frozen(model.frozen, tensor)


def _read_frozen(frozen: Mapping[str, bytes], tensor: TensorSpec) -> bytes:
    raw = frozen[tensor.name]
    if len(raw) != stored_bytes(tensor):
        raise LayoutMismatch(f"frozen tensor {tensor.name!r} has {len(raw)} bytes, expected {stored_bytes(tensor)}")
    return raw


def _read_blocks(path: Path, start: int, remaining: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(start)
        while remaining:
            block = file.read(min(BLOCK_BYTES, remaining))
            if not block:
                raise Corrupt(f"the model file {path} is shorter than its header says")
            remaining -= len(block)
            yield block


@lru_cache(maxsize=4)  # locate() is called for every tensor
def _list_offsets(file: ModelFile) -> dict[str, int]:
    found, start = {}, file.data_offset
    for tensor in file.layout.tensors:
        if tensor.name not in file.omitted:
            found[tensor.name] = start
            start += stored_bytes(tensor)
    return found


def _find_store(path: Path) -> Path:
    return path.parent / STORE_NAME if (path.parent / STORE_NAME).is_dir() else path.parent


def _build_table(tensors: Iterable[TensorSpec]) -> dict[str, Any]:
    table, offset = {}, 0
    for tensor in tensors:
        end = offset + stored_bytes(tensor)
        table[tensor.name] = {
            "dtype": _CODES[stored_dtype(tensor)],
            "shape": list(tensor.shape),
            "data_offsets": [offset, end],
        }
        offset = end
    return table


def _encode_header(metadata: Mapping[str, str], tensors: Iterable[TensorSpec]) -> bytes:
    stated = {key: value for key, value in metadata.items() if value}
    return encode_table({"__metadata__": {**stated, "format": "pt"}, **_build_table(tensors)})


def encode_table(table: Mapping[str, object]) -> bytes:
    """Return the header of a safetensors file with this table of tensors."""
    text = json.dumps(table, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text


def _read_header(path: Path) -> tuple[dict[str, Any], int, int]:
    """Return a file's parsed header, the offset of its data and its size."""
    try:
        with path.open("rb") as file:
            return *_read_table(file, path), os.fstat(file.fileno()).st_size
    except FileNotFoundError:
        raise ConfigError(f"there is no model file {path}") from None
    except OSError as error:
        raise ConfigError(f"{path} cannot be read: {error.strerror}") from None


def _read_table(file: BinaryIO, path: Path) -> tuple[dict[str, Any], int]:
    start = file.read(8)
    length = struct.unpack("<Q", start)[0] if len(start) == 8 else 0
    if not 2 <= length <= MAX_HEADER_BYTES:
        raise ConfigError(f"{path} is not a safetensors file", hint=_suggest_format(start))
    text = file.read(length)
    try:
        table = json.loads(text)
    except (ValueError, RecursionError):
        raise ConfigError(f"{path} is not a safetensors file: its header is not JSON") from None
    if len(text) != length or not isinstance(table, dict):
        raise ConfigError(f"{path} is not a safetensors file: its header is cut off")
    return table, 8 + length


def _suggest_format(start: bytes) -> str:
    """Return the fix for a file of another format, given its first eight bytes."""
    if start == b"version ":
        return "it looks like a Git LFS pointer: fetch the model with 'git lfs pull'"
    fix = "write the initial model with 'foedus task init TASK FILE'"
    return f"PyTorch, NumPy and pickle files are not read: {fix}" if start.startswith((b"PK", b"\x80")) else fix


def _parse_header(table: dict[str, Any], path: Path) -> tuple[Layout, FrozenBase | None, frozenset[str]]:
    """Return a file's layout, the base that it names, and the frozen tensors that it omits."""
    metadata = table.pop("__metadata__", {})
    if isinstance(metadata, dict) and ENCRYPTED_KEY in metadata:
        raise ConfigError(f"{path} is an encrypted model", hint="'foedus run fetch' decrypts it for the submitter")
    if (named := _parse_base_name(metadata, path)) is not None:
        store = _find_store(path).resolve()
        manifest = Manifest.read(store, named[0])
        _require_table(table, round_header(manifest), path)
        return manifest.layout, FrozenBase(manifest, store), frozenset(manifest.digests)
    layout = _parse_layout(table, metadata, path)
    if not isinstance(metadata, dict) or DIGESTS_KEY not in metadata:
        _require_table(table, header(layout), path)
        return layout, None, frozenset()
    try:
        manifest = Manifest.of(layout, json.loads(str(metadata[DIGESTS_KEY])))
    except (ValueError, RecursionError):
        raise ConfigError(f"the digests of the frozen tensors in {path} are not JSON") from None
    omitted = frozenset(manifest.digests.keys() - table.keys())
    _require_table(table, partial_header(manifest, omitted), path)
    return layout, FrozenBase(manifest), omitted


def _parse_base_name(metadata: object, path: Path) -> tuple[str, int] | None:
    if not isinstance(metadata, dict) or BASE_KEY not in metadata:
        return None
    sha256, size = metadata[BASE_KEY], str(metadata.get(MANIFEST_BYTES_KEY))
    if not (is_digest(sha256) and size.isdecimal() and len(size) < 10 and int(size) <= MAX_HEADER_BYTES):
        raise ConfigError(f"{path} does not name its frozen base by a valid digest and size")
    return sha256, int(size)


def _parse_layout(table: dict[str, Any], metadata: object, path: Path) -> Layout:
    if isinstance(metadata, dict) and LAYOUT_KEY in metadata:
        layout = Layout.from_json(str(metadata[LAYOUT_KEY]))
        if ADAPTED_KEY in metadata:
            layout = replace(layout, is_adapted=True)
        if BASE_STATE_KEY in metadata:
            layout = replace(layout, base_state=BaseState.from_json(str(metadata[BASE_STATE_KEY])).to_json())
        if LABELS_KEY in metadata:
            return replace(layout, labels=parse_names(str(metadata[LABELS_KEY])))
        return layout
    try:
        rows = sorted(table.items(), key=lambda item: item[1]["data_offsets"])
        return Layout(tuple(_foreign_tensor(name, row, path) for name, row in rows))
    except (KeyError, TypeError, AttributeError, ValueError, OverflowError):
        raise ConfigError(f"{path} is not a safetensors file: the tensor list in its header is malformed") from None


def _require_table(table: dict[str, Any], expected_header: bytes, path: Path) -> None:
    expected = json.loads(expected_header[8:])
    del expected["__metadata__"]
    if expected != table:
        raise ConfigError(
            f"the order, shapes or dtypes of the tensors in {path} do not match the foedus model format",
            hint="write the initial model with 'foedus task init TASK FILE'",
        )


def _foreign_tensor(name: str, row: dict[str, Any], path: Path) -> TensorSpec:
    kind = {"F32": ("float32", Role.TRAINABLE), "I64": ("int64", Role.COUNTER)}.get(row["dtype"])
    if kind is None:
        raise ConfigError(
            f"{path} holds tensor {name!r} as {row['dtype']}, expected F32 or I64",
            hint="write the initial model with 'foedus task init TASK FILE'",
        )
    return TensorSpec(name, tuple(int(n) for n in row["shape"]), *kind)
