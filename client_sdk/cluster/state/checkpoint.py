"""Asynchronous distributed checkpoints with a two-phase commit.

Prepare: each rank writes its shards to an uncommitted folder with ``torch.distributed.checkpoint``, in the background.
Commit: once all shards are durable, rank 0 writes a signed manifest with the size and SHA-256 of every file. torch
alone is not enough: it loads an interrupted overwrite as a mixture of two steps, and does not detect corruption.

The signing key and the site's machines are trusted, but the storage is not. The manifest's signature and all file
digests are verified before torch reads anything.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, replace
from datetime import timedelta
from functools import cache
from typing import TypeVar, cast

import torch
import torch.distributed as dist
from torch import Tensor

from ....core.logs import log_event
from ....errors import Corrupt, FoedusError, NotFound, StoreError
from ...training.checkpoint import Progress
from ..collective_errors import raise_on_all_ranks, run_on_all_ranks, run_on_rank_0
from .manifest import Manifest, StoredFile, sign_manifest, verify_manifest
from .shard_io import list_stored_tensors, read_shards, write_shards
from .shards import LocalShard
from .storage import Storage
from .train_state import ShardDict, TrainState

log = logging.getLogger(__name__)

INDEX = ".metadata"  # file in which torch lists a checkpoint's tensors
T = TypeVar("T")


@cache
def _open_group(_world: object, timeout_seconds: float) -> dist.ProcessGroup:
    """Return a group that keeps background collectives from interleaving with those of training.

    Jobs share it, because destroying a gloo group can deadlock: the destructor holds the GIL and joins a worker thread
    that needs the GIL to release its last tensor.
    """
    return cast("dist.ProcessGroup", dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_seconds)))


class CheckpointManager:
    """Manager of one job's checkpoints. All methods are collective and must be called from the training thread.

    Only one save runs at a time. If it fails, the next ``save``, ``wait`` or ``close`` raises the error on every rank.
    """

    def __init__(
        self, storage: Storage, *, job: str, arrangement: str, key: bytes, keep: int = 2, timeout_seconds: float = 600.0
    ) -> None:
        """Open the storage, and remove incomplete checkpoints and those of other jobs.

        Args:
            storage: A location shared by all ranks and used by no other running job.
            job: Hex digest of the job. Checkpoints with another digest are never loaded.
            arrangement: The parallel layout as JSON. Per-rank state, such as RNG state, is restored only if it matches.
            key: Manifest signing key of ``manifest.KEY_BYTES`` bytes, identical on all ranks.
            keep: Number of committed checkpoints to retain.
            timeout_seconds: Timeout for the collectives of a save.
        """
        self._storage, self._job, self._arrangement, self._key, self._keep = storage, job, arrangement, key, keep
        self._group = _open_group(dist.group.WORLD, timeout_seconds)
        self._snapshot = Snapshot()
        self._thread: threading.Thread | None = None
        self._error: FoedusError | None = None
        self._corrupt: set[str] = set()
        self._attempt = self._run_on_rank_0(self._remove_stale, "removing stale checkpoints")

    def save(self, state: TrainState, progress: Progress) -> None:
        """Wait for the previous save, then snapshot the state and write it in the background."""
        self.wait()
        shards: ShardDict = {}
        error: FoedusError | None = None
        try:
            shards = self._snapshot.take(state.to_shards())
        except FoedusError as exc:
            error = exc  # propagated in the background thread, so that no rank blocks here
        # The attempt ID keeps names unique even if a restarted job reaches the same step.
        name = f"step-{progress.num_steps:010d}-{self._attempt}"
        arguments = (name, shards, error, progress)
        self._thread = threading.Thread(target=self._write, args=arguments, name="checkpoint", daemon=True)
        self._thread.start()

    @property
    def is_saving(self) -> bool:
        """True while this rank is writing a checkpoint."""
        return self._thread is not None and self._thread.is_alive()

    def wait(self) -> None:
        """Wait for the pending save and raise its error, if any. Earlier checkpoints remain valid after a failure."""
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        error, self._error = self._error, None
        if error is not None:
            raise error

    def restore(self, state: TrainState) -> Progress | None:
        """Load the newest intact checkpoint, resharding it if needed. Return None if there is none.

        Any pending save finishes first. Corrupt checkpoints are logged and skipped without changing ``state``.

        Raises:
            StoreError: On every rank, if a verified checkpoint could not be read. ``state`` is then invalid.
        """
        self.wait()
        for name in reversed(self._run_on_rank_0(self._storage.committed, "looking for checkpoints")):
            try:
                manifest = self._verify(name)
            except (Corrupt, NotFound) as error:
                log_event(log, "checkpoint_passed_over", logging.WARNING, checkpoint=name, reason=str(error))
                self._corrupt.add(name)
                continue
            same_arrangement = manifest.arrangement == self._arrangement
            self._read(name, state, same_arrangement)
            forgotten = "" if same_arrangement else ", ".join(state.own)
            log_event(log, "training_resumed", checkpoint=name, steps=manifest.num_steps, forgotten=forgotten)
            return Progress(**manifest.model_dump(exclude={"job", "arrangement", "files"}))
        return None

    def discard(self) -> None:
        """Wait for the pending save, then remove all of the job's checkpoints."""
        self.wait()
        self._run_on_rank_0(self._remove_all, "removing checkpoints")

    def close(self) -> None:
        """Wait for the pending save."""
        self.wait()

    def _remove_stale(self) -> str:
        """Remove unusable checkpoints and return a random ID for this attempt at the job."""
        for name in self._storage.unfinished():
            self._storage.remove(name)
        for name in self._storage.committed():
            try:
                manifest = verify_manifest(self._storage.manifest(name), self._key)
                reason = "" if manifest.job == self._job else "it belongs to another job"
            except (Corrupt, NotFound) as error:
                reason = str(error)
            if reason:
                log_event(log, "checkpoint_removed", checkpoint=name, reason=reason)
                self._storage.remove(name)
        return secrets.token_hex(4)

    def _write(self, name: str, shards: ShardDict, error: FoedusError | None, progress: Progress) -> None:
        """Prepare and commit a checkpoint. This runs in the background thread."""
        try:
            raise_on_all_ranks(error, self._group)
            self._prepare(name, shards)
            self._commit(name, progress)
        except FoedusError as exc:  # on every rank
            self._error = exc
            self._abandon(name)
        except Exception as exc:  # noqa: BLE001  (for example a lost rank; the thread must not fail silently)
            self._error = StoreError(f"the checkpoint {name} was not saved: {type(exc).__name__}: {exc}")

    def _prepare(self, name: str, shards: ShardDict) -> None:
        writer = run_on_all_ranks(lambda: self._storage.writer(name), f"writing the checkpoint {name}", self._group)
        write_shards(shards, writer, self._group)

    def _commit(self, name: str, progress: Progress) -> None:
        """Sync and hash (``seal``) each rank's files, then write the signed manifest on rank 0."""
        rank = dist.get_rank(self._group)
        local_files = run_on_all_ranks(
            lambda: self._storage.seal(name, f"__{rank}_"), f"syncing the checkpoint {name}", self._group
        )
        gathered: list[dict[str, StoredFile]] | None = [{}] * dist.get_world_size(self._group) if rank == 0 else None
        dist.gather_object(local_files, gathered, dst=0, group=self._group)

        def commit() -> None:
            files = self._storage.seal(name, INDEX)
            for rank_files in gathered or ():
                files |= rank_files
            manifest = Manifest(job=self._job, arrangement=self._arrangement, files=files, **asdict(progress))
            self._storage.commit(name, sign_manifest(manifest, self._key))

        self._run_on_rank_0(commit, f"committing the checkpoint {name}")
        log_event(log, "checkpoint_committed", logging.DEBUG, checkpoint=name)
        if rank == 0:
            self._prune()

    def _abandon(self, name: str) -> None:
        """Remove a failed save's files. If that fails too, the next attempt at the job removes them."""
        if dist.get_rank(self._group) == 0:
            with suppress(FoedusError):
                self._storage.remove(name)

    def _prune(self) -> None:
        """Remove old and corrupt checkpoints. A failure here does not fail the save."""
        try:
            names = self._storage.committed()
            intact = [name for name in names if name not in self._corrupt]
            for name in [*self._corrupt.intersection(names), *intact[: -self._keep]]:
                self._storage.remove(name)
        except FoedusError as error:
            log_event(log, "checkpoint_not_removed", logging.WARNING, error)

    def _remove_all(self) -> None:
        for name in self._storage.committed():
            self._storage.remove(name)

    def _verify(self, name: str) -> Manifest:
        """Verify a checkpoint, dividing its files among the ranks, and return its manifest."""
        manifest = verify_manifest(
            self._run_on_rank_0(lambda: self._storage.manifest(name), f"reading the checkpoint {name}"), self._key
        )
        rank, num_ranks = dist.get_rank(self._group), dist.get_world_size(self._group)
        if manifest.job != self._job:
            raise Corrupt("it belongs to another job")

        def check() -> None:
            for file in sorted(manifest.files)[rank::num_ranks]:
                self._storage.check(name, file, manifest.files[file])

        run_on_all_ranks(check, f"reading the checkpoint {name}", self._group)
        return manifest

    def _read(self, name: str, state: TrainState, same_arrangement: bool) -> None:
        reader = self._storage.reader(name)
        index = run_on_all_ranks(reader.read_metadata, f"reading the checkpoint {name}", self._group)
        state.restore(
            list_stored_tensors(index), same_arrangement, lambda shards: read_shards(shards, reader, self._group)
        )

    def _run_on_rank_0(self, action: Callable[[], T], doing: str) -> T:
        return run_on_rank_0(action, doing, self._group)


class Snapshot:
    """Staging buffers that are reused between saves, because allocation takes longer than copying."""

    def __init__(self) -> None:
        self._buffers: dict[str, Tensor] = {}

    def take(self, live: Mapping[str, LocalShard]) -> ShardDict:
        """Copy the shards to the CPU. The copies stay valid until the next call."""
        taken = {key: replace(shard, tensor=self._copy(key, shard.tensor)) for key, shard in live.items()}
        self._buffers = {key: shard.tensor for key, shard in taken.items()}
        if any(shard.tensor.is_cuda for shard in live.values()):
            torch.cuda.synchronize()  # copies to pinned memory are asynchronous
        return taken

    def _copy(self, key: str, value: Tensor) -> Tensor:
        buffer = self._buffers.get(key)
        if buffer is None or buffer.shape != value.shape or buffer.dtype != value.dtype:
            buffer = torch.empty(value.shape, dtype=value.dtype, pin_memory=value.is_cuda)
        return buffer.copy_(value, non_blocking=True)
