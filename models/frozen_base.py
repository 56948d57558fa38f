"""The frozen base of a model, named by digest so that it need not travel with the trained tensors.

A *manifest* holds a layout and the SHA-256 of each frozen tensor's bytes; its own SHA-256 names the base. A *store* is
a folder of manifests and raw tensors, each in a file named by its digest. It may lack any tensor. A tensor is hashed
when it is read, unless its file is unchanged since an earlier verification. A changed file therefore causes an error
and never a wrong result.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np

from ..core.digest_cache import DigestCache, FileRange, locate_file, locate_mapped
from ..core.file_views import read_blocks, release_pages
from ..core.files import read_exactly, sha256_file, storage_errors, write
from ..errors import BaseUnavailable, ConfigError, Corrupt, StoreError
from .layout import Layout, Role, stored_bytes

Raw: TypeAlias = bytes | memoryview  # the little-endian, row-major bytes of a tensor

NAMES_SHOWN = 3
MAX_COPIED_BYTES = 16 << 20  # of a whole base
_DIGEST = re.compile("[0-9a-f]{64}")


@dataclass(frozen=True, eq=False)
class Manifest:
    """A layout, and the hex SHA-256 of each of its frozen tensors by name."""

    layout: Layout
    digests: Mapping[str, str]

    @staticmethod
    def of(layout: Layout, digests: object) -> Manifest:
        """Build a manifest from a list of digests in layout order; raise ConfigError if it is not such a list."""
        names = [tensor.name for tensor in layout.of(Role.FROZEN)]
        if not isinstance(digests, list) or len(digests) != len(names) or not all(map(is_digest, digests)):
            raise ConfigError(f"the model does not list one SHA-256 digest for each of its {len(names)} frozen tensors")
        return Manifest(layout, dict(zip(names, digests, strict=True)))

    @staticmethod
    def read(store: Path, sha256: str) -> Manifest:
        """Load a manifest from a store.

        Raises:
            Corrupt: the file is missing or does not match its digest.
            ConfigError: the file is not a manifest.
        """
        try:
            content = (store / sha256).read_bytes()
        except OSError as error:
            raise Corrupt(f"the list of frozen tensors {store / sha256} cannot be read: {error.strerror}") from None
        if hash_tensor(content) != sha256:
            raise Corrupt(f"the list of frozen tensors {store / sha256} does not match its digest")
        return _parse_manifest(content)

    @cached_property
    def content(self) -> bytes:
        """The manifest's file: the JSON of the layout and the JSON list of digests, on one line each."""
        return f"{self.layout.to_json()}\n{self.digests_json}\n".encode()

    @cached_property
    def sha256(self) -> str:
        """The digest that names the base."""
        return hash_tensor(self.content)

    @property
    def digests_json(self) -> str:
        """The digests as a JSON list, in layout order."""
        return json.dumps([self.digests[name] for name in self.sizes], separators=(",", ":"))

    @cached_property
    def sizes(self) -> dict[str, int]:
        """The bytes of each frozen tensor, in layout order."""
        return {tensor.name: stored_bytes(tensor) for tensor in self.layout.of(Role.FROZEN)}


class TensorViews(dict[str, Raw]):
    """Views of tensors by name. Pickling or copying the mapping copies their bytes."""

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, ({name: bytes(raw) for name, raw in self.items()},)


@dataclass(frozen=True, eq=False)
class FrozenBase(Mapping[str, bytes]):
    """The ``frozen`` mapping of a model that names its base. Reading a tensor may raise ``BaseUnavailable``.

    Attributes:
        manifest: The layout and the tensors' digests.
        store: The folder that may hold tensors, or None.
        included: The tensors that came with the model. They may be views of a file or of a module's parameters.
        build: Returns the frozen tensors that the local task builds. They are used where their digests match.
        rechecks: If set, the code that loads the base appends checks for the caller to run once it has a result.
        verified: The file ranges that need not be hashed again.
    """

    manifest: Manifest
    store: Path | None = None
    included: Mapping[str, Raw] = field(default_factory=dict, repr=False)
    build: Callable[[], Mapping[str, Raw]] | None = None
    rechecks: list[Callable[[], None]] | None = None
    verified: DigestCache = field(default_factory=DigestCache, repr=False)

    @property
    def sha256(self) -> str:
        """The digest that names the base."""
        return self.manifest.sha256

    @property
    def digests(self) -> Mapping[str, str]:
        """The hex SHA-256 of each tensor, by name."""
        return self.manifest.digests

    def find(self, name: str) -> Path | None:
        """Return the store's file of a tensor, unverified, or None."""
        if self.store is not None:
            with suppress(OSError):
                if (path := self.store / self.digests[name]).stat().st_size == self.manifest.sizes[name]:
                    return path
        return None

    def holds(self, name: str) -> bool:
        """Return whether a tensor came with the model or is in the store."""
        return name in self.included or self.find(name) is not None

    def list_missing(self) -> list[str]:
        """Return the names of the tensors that neither came with the model nor are in the store."""
        return [name for name in self if not self.holds(name)]

    def read_into(self, name: str, target: memoryview) -> None:
        """Copy a tensor that the base ``holds`` into ``target``, and verify it there."""
        source = None
        if name in self.included:
            target[:] = self.included[name]
            release_pages(self.included[name])
        elif (path := self.find(name)) is not None:
            with suppress(StoreError):  # reported below
                before = locate_file(path, len(target))
                read_exactly(path, 0, target)
                source = before
        if not self.verify(name, source, lambda: target):
            raise self._damage_error(name)

    def verify(self, name: str, source: FileRange | None, read: Callable[[], Raw]) -> bool:
        """Return whether the bytes that ``read`` returns are the base's tensor.

        ``source`` is the file range that they come from, if known. They are not hashed if it was verified before.
        """
        digest = self.digests[name]
        if self.verified.confirms(source, digest):
            return True
        if matches := hash_tensor(read()) == digest:
            self.verified.add(source, digest)
        return matches

    def fill_store(self) -> None:
        """Make the store hold every tensor, verified, for other processes to read. Registers a recheck."""
        if self.store is None:
            raise StoreError(f"base {self.sha256[:12]}… has no folder for its tensors")
        stamps = self._stamp_files()  # before the verification, so that no change goes unnoticed
        self.discard_damaged(use_cache=True)
        for name in self:
            if self.find(name) is None:
                write(self.store / self.digests[name], self[name], durable=False)
                stamps[self.digests[name]] = _stamp(self.store / self.digests[name])
        vars(self).pop("_built", None)  # frees the task's model

        def require_unchanged() -> None:
            if self._stamp_files() != stamps:
                raise BaseUnavailable(f"the stored tensors of base {self.sha256[:12]}… changed during the job")

        if self.rechecks is not None:
            self.rechecks.append(require_unchanged)

    def discard_damaged(self, *, use_cache: bool = False) -> None:
        """Delete the store's tensors that do not match their digests. ``use_cache`` skips those verified before."""
        for path in set(filter(None, map(self.find, self))):
            with storage_errors(f"checking {path}"):
                source = locate_file(path, path.stat().st_size)
                if (use_cache and self.verified.confirms(source, path.name)) or sha256_file(path) == path.name:
                    self.verified.add(source, path.name)
                else:
                    path.unlink()

    def mismatch_error(self, names: Iterable[str]) -> BaseUnavailable:
        """Return the error for tensors that are not at hand and that the task does not build."""
        return BaseUnavailable(
            f"the model only names its frozen {describe_tensors(names)} by digest, and "
            + ("the task builds other values" if self.build else "no copy is at hand"),
            hint="make the task load the same pretrained weights (name, revision and dtype) as the initial model",
        )

    def __getitem__(self, name: str) -> bytes:
        digest = self.digests[name]
        for raw in self._list_candidates(name):
            if len(raw) == self.manifest.sizes[name] and hash_tensor(raw) == digest:
                return raw
        if name in self.included:
            raise self._damage_error(name)
        raise self.mismatch_error([name])

    def __contains__(self, name: object) -> bool:
        return name in self.digests

    def __iter__(self) -> Iterator[str]:
        return iter(self.manifest.sizes)

    def __len__(self) -> int:
        return len(self.digests)

    def _damage_error(self, name: str) -> BaseUnavailable:
        if name not in self.included:
            return BaseUnavailable(f"the stored copy of frozen tensor {name!r} is damaged")
        return BaseUnavailable(
            f"the frozen tensor {name!r} is damaged, or has changed since the model was loaded",
            hint="load the model again, and do not overwrite its file or its checkpoint while it is in use",
        )

    def _stamp_files(self) -> dict[str, tuple[int, int]]:
        return {path.name: _stamp(path) for path in filter(None, map(self.find, self))}

    def _list_candidates(self, name: str) -> Iterator[bytes]:
        if name in self.included:
            yield _copy_tensor(self.included[name])
        if (path := self.find(name)) is not None:
            with suppress(OSError):
                yield path.read_bytes()
        if name in self._built:
            yield _copy_tensor(self._built[name])

    @cached_property
    def _built(self) -> Mapping[str, Raw]:
        return self.build() if self.build else {}


def hash_tensor(raw: Raw) -> str:
    """Return the hex SHA-256 of a tensor's bytes. Those of a mapped file do not stay resident."""
    blocks = read_blocks(raw)
    digest = hashlib.sha256(next(blocks, b""))
    for block in blocks:
        digest.update(block)
    return digest.hexdigest()


def hash_tensors(tensors: Mapping[str, Raw]) -> Mapping[str, str]:
    """Return the hex SHA-256 of each tensor by name. A ``FrozenBase`` is not read."""
    if isinstance(tensors, FrozenBase):
        return tensors.digests
    return {name: hash_tensor(raw) for name, raw in tensors.items()}


def view_base(layout: Layout, tensors: Mapping[str, Raw]) -> Mapping[str, bytes]:
    """Return a model's ``frozen`` mapping, which copies the tensors only if they are small.

    Otherwise it keeps the views with their digests, so a later change causes an error and never another model.
    """
    if sum(map(len, tensors.values())) <= MAX_COPIED_BYTES:
        return {name: bytes(raw) for name, raw in tensors.items()}
    return FrozenBase(Manifest(layout, hash_tensors(tensors)), included=TensorViews(tensors))


def locate_tensors(tensors: Mapping[str, Raw]) -> dict[str, FileRange]:
    """Return the file ranges of the tensors that are unmodified views of mapped files."""
    arrays = {name: np.frombuffer(raw, np.uint8) for name, raw in tensors.items()}
    return locate_mapped({name: (array.ctypes.data, array.size) for name, array in arrays.items()})


def is_digest(value: object) -> bool:
    """Return whether a value is a hex SHA-256, and therefore a safe file name."""
    return isinstance(value, str) and _DIGEST.fullmatch(value) is not None


def describe_tensors(names: Iterable[str]) -> str:
    """Return a phrase that names the first few tensors, such as "tensors 'a', 'b', 'c' and 5 more"."""
    listed = [repr(name) for name in names]
    more = f" and {len(listed) - NAMES_SHOWN} more" if len(listed) > NAMES_SHOWN else ""
    return f"tensor{'s' * (len(listed) > 1)} {', '.join(listed[:NAMES_SHOWN])}{more}"


def _copy_tensor(raw: Raw) -> bytes:
    copied = bytes(raw)
    release_pages(raw)
    return copied


def _stamp(path: Path) -> tuple[int, int]:
    """Return values that any write to a file, or its replacement, changes."""
    with storage_errors(f"checking {path}"):
        status = path.stat()
    return status.st_ino, status.st_ctime_ns


@lru_cache(maxsize=8)  # all models of a run share one manifest
def _parse_manifest(content: bytes) -> Manifest:
    try:
        layout, digests = content.decode("ascii").splitlines()
        manifest = Manifest.of(Layout.from_json(layout), json.loads(digests))
    except (ValueError, RecursionError):
        manifest = None
    if manifest is None or manifest.content != content:
        raise ConfigError("the model's list of frozen tensors is malformed")
    return manifest
