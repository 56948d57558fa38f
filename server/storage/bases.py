"""Storage of models with a large frozen base: one round file per model, and the base once, with a blob per tensor."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING

from ...core.files import sha256_file
from ...errors import ConfigError, Corrupt
from ...models.frozen_base import Manifest, Raw
from ...models.layout import Role, stored_bytes
from ...models.modelfile import ModelFile, has_large_base, hash_blocks, header, partial_header, read_manifest_digest
from .blobs import BlobPins, Blobs, FileSlice, WrittenFile, hashed_file

if TYPE_CHECKING:
    from .database import Store


@dataclass(frozen=True, slots=True)
class SplitModel:
    """Scratch files that are ready to become blobs: a model, and the manifest and tensors of its base, if any."""

    model: WrittenFile
    base_files: tuple[WrittenFile, ...] = ()
    manifest: Manifest | None = None

    def adopt(self, blobs: Blobs) -> set[str]:
        """Turn the files into local blobs, outside a server. Return the same as ``add``."""
        blobs.adopt_all((*self.base_files, self.model))
        return set(filter(blobs.holds, self._list_base_digests()))

    async def add(self, pins: BlobPins) -> set[str]:
        """Turn the files into blobs, and return the digests of the base's blobs, including those already stored."""
        pins.keep(self._list_base_digests())
        await pins.add((*self.base_files, self.model))
        return set(filter(pins.blobs.holds, self._list_base_digests()))

    def _list_base_digests(self) -> set[str]:
        return set() if self.manifest is None else {self.manifest.sha256, *self.manifest.digests.values()}


def split_model(submitted: WrittenFile) -> SplitModel:
    """Split a model file into scratch files beside it. A whole file with a small base stays as it is.

    Raises:
        ConfigError: A tensor of a partial file does not match its listed digest.
        StoreError: A file cannot be written.
    """
    file = ModelFile.open(submitted.path)
    if _stays_whole(file):
        return SplitModel(submitted)
    manifest = file.manifest()
    held = {manifest.digests[t.name]: t for t in file.layout.of(Role.FROZEN) if t.name not in file.omitted}
    contents = [file.round_blocks(manifest), [manifest.content], *map(file.tensor_bytes, held.values())]
    model, *base = (_write(Path(f"{file.path}.{index}"), blocks) for index, blocks in enumerate(contents))
    return SplitModel(model, tuple(base), manifest)


def hash_as_stored(file: ModelFile) -> str:
    """Return the digest of the model that ``split_model`` makes of a file, by which sites know it."""
    if not _stays_whole(file):
        return file.round_digest()
    if file.layout.labels or file.layout.base_state:  # the client uploads the file without them
        return hash_blocks(file.blocks_with_labels(()))
    return sha256_file(file.path)


def _stays_whole(file: ModelFile) -> bool:
    return file.base is None and not has_large_base(file.layout)


def require_no_model_as_tensor(store: Store, split: SplitModel) -> None:
    """Raise ConfigError if a submitted file gives the digest of a run's model as that of a frozen tensor.

    Every operator can read those digests, and the submitter could then fetch that model as a part of its own.
    """
    from .database.schema import ROUNDS, RUNS  # the client also imports this module, and needs no SQLAlchemy

    if split.manifest is None:
        return
    rows = [*store.select(RUNS, "initial_sha256"), *store.select(ROUNDS, "model_sha256")]
    models = {sha256 for (sha256,) in rows}
    for name, sha256 in split.manifest.digests.items():
        if sha256 in models:
            raise ConfigError(
                f"the frozen tensor {name!r:.80} has the digest of a run's model file",
                hint="create the initial model again with 'foedus task init'",
            )


@contextmanager
def scratch_files(blobs: Blobs, name: str) -> Iterator[Path]:
    """Yield a scratch path, and afterwards delete it and the files that ``split_model`` has left beside it."""
    path = blobs.scratch(name)
    try:
        yield path
    finally:
        for leftover in path.parent.glob(f"{path.name}*"):
            with suppress(OSError):
                leftover.unlink()


async def fetch_model(pins: BlobPins, sha256: str, *, with_base: bool = False, patient: bool = True) -> None:
    """Fetch the blobs needed to open a stored model, and optionally its frozen tensors. Raises like ``pins.fetch``."""
    if not pins.blobs.files.is_cache or not pins.blobs.holds(sha256):
        return
    await pins.fetch([sha256], patient=patient)
    if (manifest := read_manifest_digest(pins.blobs.path(sha256))) is not None:
        await pins.fetch([manifest], patient=patient)
        if with_base:
            await pins.fetch(set(Manifest.read(pins.blobs.folder, manifest).digests.values()), patient=patient)


def holds_base(file: ModelFile) -> bool:
    """Return whether every tensor of a stored model is at hand."""
    return file.base is None or not file.base.list_missing()


def list_portable_parts(file: ModelFile) -> list[bytes | FileSlice]:
    """Return the parts of a file that needs no store: a whole one, or a partial one if tensors are missing."""
    if file.base is None:
        return [FileSlice(file.path, 0, file.path.stat().st_size)]
    missing = set(file.base.list_missing())
    held = (tensor for tensor in file.layout.of(Role.FROZEN) if tensor.name not in missing)
    return [
        partial_header(file.base.manifest, missing) if missing else header(file.layout),
        FileSlice(file.path, file.data_offset, file.layout.update_bytes),
        *(FileSlice(*file.locate(tensor.name), stored_bytes(tensor)) for tensor in held),
    ]


def hash_whole(file: ModelFile) -> str:
    """Return the digest of the whole file of a stored model, or raise Corrupt if a frozen tensor is damaged."""
    return hash_blocks(_whole_blocks(file))


def _whole_blocks(file: ModelFile) -> Iterator[bytes]:
    yield header(file.layout)
    for tensor in file.layout.tensors:
        digest = hashlib.sha256()
        for block in file.tensor_bytes(tensor):
            digest.update(block)
            yield block
        if tensor.name in file.omitted and digest.hexdigest() != (path := file.locate(tensor.name)[0]).name:
            raise Corrupt(f"the stored tensor {path} is damaged", hint="submit the model again, or restore a backup")


def _write(path: Path, blocks: Iterable[Raw]) -> WrittenFile:
    with hashed_file(path) as file:
        for block in blocks:
            file.write(block)
    return file.written
