"""Download a run's model, verify it, and write its card."""

from __future__ import annotations

import asyncio
import hashlib
import tempfile
from pathlib import Path
from typing import BinaryIO

from ...core import extensions
from ...core.class_names import parse_names
from ...core.files import atomic_write, sha256_file
from ...core.overwrite import draft_file
from ...core.protections import MODES
from ...errors import (
    ConfigError,
    Corrupt,
    CorruptTransfer,
    NotFound,
)
from ...models.base_state import BaseState
from ...models.card import write_card
from ...models.kinds import describe_tabular_model, read_class_names
from ...models.modelfile import ModelFile, write_with_labels
from ...protos.v1 import operations_pb2
from .messages import RunDetails
from .operator import show
from .signing import has_run_key
from .stub import OperationsStub


async def fetch(stub: OperationsStub, run: str, which: str, path: Path) -> str:
    """Download a run's "last", "best" or "initial" model to ``path`` atomically, and return the file's SHA-256.

    The file is whole if the server holds the frozen base. Otherwise it names the missing tensors by digest. The model
    of a homomorphic run is decrypted with the key in the operator's folder. Names and fingerprints are added last.

    Raises:
        CorruptTransfer: The download does not match the digest recorded for the run.
        NotFound: The run has no such model, or this operator lacks its key.
        Corrupt: An encrypted model is not the sum of the sites' uploads.
    """
    return await _fetch_file(stub, await stub.ShowRun(operations_pb2.RunRequest(run=run)), which, path)


async def fetch_with_card(
    stub: OperationsStub, run: str, which: str, path: Path, *, overwrite: bool = False
) -> tuple[str, str]:
    """Like ``fetch``, but keep a file with other content, and write a card. Return the SHA-256, and a warning or ""."""
    from .card import build_card

    status = await stub.ShowRun(operations_pb2.RunRequest(run=run))
    with draft_file(path, overwrite=overwrite) as draft:
        sha256 = await _fetch_file(stub, status, which, draft)
    record = (await show(stub, status.id)).to_json() | {"labels": read_class_names(path)}
    # The run may have advanced during the download, so the model's digest comes from the earlier status.
    card = build_card(record, getattr(status, f"{which}_sha256") or "", sha256, describe_tabular_model(path))
    return sha256, write_card(path, card)


async def _fetch_file(stub: OperationsStub, status: RunDetails, which: str, path: Path) -> str:
    sha256 = await _fetch_tensors(stub, status, which, path)
    labels, base_state = parse_names(status.labels_json), BaseState.from_json(status.base_state).to_json()
    if not labels and not base_state:
        return sha256
    await asyncio.to_thread(lambda: write_with_labels(ModelFile.open(path), labels, path, base_state))
    return await asyncio.to_thread(sha256_file, path)


async def _fetch_tensors(stub: OperationsStub, status: RunDetails, which: str, path: Path) -> str:
    mode = MODES.get(status.plan.get("protection", ""))
    # With the key at hand, the server cannot pass off a model of its own by describing the run as unencrypted.
    has_key = stub.home is not None and has_run_key(stub.home, status.id)
    if which == "initial" or not (has_key or (mode is not None and mode.hides_model)):
        return await _download(stub, status, which, path)
    if stub.home is None:
        raise ConfigError(f"run {status.id} is encrypted", hint="fetch its model through foedus.connect")
    key = extensions.homomorphic.require_run_key(stub.home, status.id)
    with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
        encrypted, initial = Path(scratch, "encrypted"), Path(scratch, "initial")
        await _download(stub, status, which, encrypted)
        if (header := extensions.homomorphic.read_encrypted_header(encrypted)) is None:
            raise NotFound(f"run {status.id} has no trained model yet")
        await _download(stub, status, "initial", initial)
        return await asyncio.to_thread(
            extensions.homomorphic.write_decrypted, key, encrypted, header, ModelFile.open(initial), path
        )


async def _download(stub: OperationsStub, status: RunDetails, which: str, path: Path) -> str:
    expected = {"last": status.last_sha256, "best": status.best_sha256, "initial": status.initial_sha256}.get(which, "")
    digest = hashlib.sha256()
    with atomic_write(path) as file:
        async for chunk in stub.FetchModel(operations_pb2.FetchModelRequest(run=status.id, which=which)):
            file.write(chunk.data)
            digest.update(chunk.data)
        file.flush()
        if expected and digest.hexdigest() != expected and await asyncio.to_thread(_hash_round_file, file) != expected:
            raise CorruptTransfer("the fetched model does not match the run's digest", hint="fetch it again")
    return digest.hexdigest()


def _hash_round_file(file: BinaryIO) -> str:
    """Return the digest by which a run with a large base identifies the model in ``file``, or "" if it is invalid."""
    try:
        return ModelFile.open(Path(file.name)).round_digest()
    except (ConfigError, Corrupt):
        return ""
