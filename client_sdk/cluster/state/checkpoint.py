"""Checkpoints of training that all ranks make together: complete on every rank, or not there.

Each rank writes its own pieces through ``torch.distributed.checkpoint``, in the background, into a folder that does
not count yet (prepare). Once all have voted that theirs are on the disk, rank 0 writes a signed manifest with the size
and SHA-256 of every file, and lets the folder count (commit). torch's own end of a save is no commit: a save that died
under a used name is loaded as a mixture of two steps, and a flipped bit is loaded as it is.

What is trusted: the key that signs manifests, and the site's own machines. What lies in the storage is not: before
torch reads any of it, the manifest's signature and the digest of every file have been checked.
"""

from __future__ import annotations

import logging
import secrets
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict
from datetime import timedelta
from typing import TypeVar, cast

import torch.distributed as dist

from ....core.logs import log_event
from ....errors import Corrupt, FoedusError, NotFound, StoreError
from ...training.checkpoint import Progress
from ..collective_errors import raise_on_all_ranks, run_on_all_ranks, run_on_rank_0
from .manifest import Manifest, StoredFile, sign_manifest, verify_manifest
from .shard_io import list_stored_tensors, read_shards, write_shards
from .snapshot import Snapshot
from .storage import Storage
from .train_state import ShardDict, TrainState

log = logging.getLogger(__name__)

INDEX = ".metadata"
T = TypeVar("T")


class CheckpointManager:
    """One job's checkpoints. Every method is called by all ranks together, from the thread that trains.

    One save is under way at a time. What goes wrong in it is raised by the next ``save``, ``wait`` or ``close``, on
    every rank.
    """

    def __init__(
        self, storage: Storage, *, job: str, arrangement: str, key: bytes, keep: int = 2, timeout_seconds: float = 600.0
    ) -> None:
        """Remove what saves that died and other jobs have left in the storage.

        Args:
            storage: where to; the same place on every rank, and no other training's.
            job: the hex digest of the job; checkpoints of any other are never read.
            arrangement: of ranks and layout; ranks find their own random state only in the same one.
            key: what manifests are signed with, ``manifest.KEY_BYTES`` long, the same on every rank.
            keep: how many committed checkpoints stay.
            timeout_seconds: how long a rank waits in a save for the others.

        Raises:
            StoreError: on every rank: the storage failed.
        """
        self._storage, self._job, self._arrangement, self._key, self._keep = storage, job, arrangement, key, keep
        # Its own group: what saves say to each other must not mix with what training says.
        self._group = cast(
            "dist.ProcessGroup", dist.new_group(backend="gloo", timeout=timedelta(seconds=timeout_seconds))
        )
        self._snapshot = Snapshot()
        self._thread: threading.Thread | None = None
        self._error: FoedusError | None = None
        self._passed_over: set[str] = set()
        self._attempt = self._from_rank_0(self._tidied, "tidying checkpoints")

    def save(self, state: TrainState, progress: Progress) -> None:
        """Copy the state, and write it while training goes on. A save under way is waited for first.

        Raises:
            FoedusError: the save before did not commit.
        """
        self.wait()
        pieces: ShardDict = {}
        error: FoedusError | None = None
        try:
            pieces = self._snapshot.take(state.to_shards())
        except FoedusError as wrong:
            error = wrong  # told to the others in the background, so that nobody waits here
        # Never a name twice, not even by an attempt that came to the same step.
        name = f"step-{progress.num_steps:010d}-{self._attempt}"
        arguments = (name, pieces, error, progress)
        self._thread = threading.Thread(target=self._write, args=arguments, name="checkpoint", daemon=True)
        self._thread.start()

    @property
    def is_saving(self) -> bool:
        """Whether this rank is still writing the last save."""
        return self._thread is not None and self._thread.is_alive()

    def wait(self) -> None:
        """Return once the save under way, if any, has committed.

        Raises:
            StoreError: it did not; what was committed before still counts.
        """
        if self._thread is not None:
            self._thread.join()
            self._thread = None
        error, self._error = self._error, None
        if error is not None:
            raise error

    def restore(self, state: TrainState) -> Progress | None:
        """Put the newest checkpoint that is whole into the state, whatever ranks and layout wrote it.

        One that is damaged is passed over with a word in the log. None: there is no other; nothing was changed.
        A save under way is waited for first.

        Raises:
            StoreError: on every rank: a checkpoint that was whole could not be read; the state is then of no use.
        """
        self.wait()
        for name in reversed(self._from_rank_0(self._storage.committed, "looking for checkpoints")):
            try:
                manifest = self._verified(name)
            except (Corrupt, NotFound) as error:
                log_event(log, "checkpoint_passed_over", logging.WARNING, checkpoint=name, reason=str(error))
                self._passed_over.add(name)
                continue
            same_arrangement = manifest.arrangement == self._arrangement
            self._read(name, state, same_arrangement)
            forgotten = "" if same_arrangement else ", ".join(state.own)
            log_event(log, "training_resumed", checkpoint=name, steps=manifest.num_steps, forgotten=forgotten)
            return Progress(**manifest.model_dump(exclude={"job", "arrangement", "files"}))
        return None

    def discard(self) -> None:
        """Remove every checkpoint of the job: it is done.

        Raises:
            StoreError: on every rank: the last save did not commit, or the storage failed.
        """
        self.wait()
        self._from_rank_0(self._remove_all, "removing checkpoints")

    def close(self) -> None:
        """Wait for the save under way, and let go of the group.

        Raises:
            StoreError: it did not commit.
        """
        try:
            self.wait()
        finally:
            dist.destroy_process_group(self._group)

    def _tidied(self) -> str:
        """Remove what is of no use, and return a word that names this attempt at the job."""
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

    def _write(self, name: str, pieces: ShardDict, error: FoedusError | None, progress: Progress) -> None:
        """The background's part of a save."""
        try:
            raise_on_all_ranks(error, self._group)
            self._prepare(name, pieces)
            self._commit(name, progress)
        except FoedusError as wrong:  # on every rank
            self._error = wrong
            self._abandon(name)
        except Exception as wrong:  # noqa: BLE001  (a lost rank; nothing must end this thread without a word)
            self._error = StoreError(f"the checkpoint {name} was not made: {type(wrong).__name__}: {wrong}")

    def _prepare(self, name: str, pieces: ShardDict) -> None:
        writer = run_on_all_ranks(lambda: self._storage.writer(name), f"writing the checkpoint {name}", self._group)
        write_shards(pieces, writer, self._group)

    def _commit(self, name: str, progress: Progress) -> None:
        rank = dist.get_rank(self._group)
        mine = run_on_all_ranks(
            lambda: self._storage.seal(name, f"__{rank}_"), f"syncing the checkpoint {name}", self._group
        )
        everyone: list[dict[str, StoredFile]] | None = [{}] * dist.get_world_size(self._group) if rank == 0 else None
        dist.gather_object(mine, everyone, dst=0, group=self._group)

        def commit() -> None:
            files = self._storage.seal(name, INDEX)
            for found in everyone or ():
                files |= found
            manifest = Manifest(job=self._job, arrangement=self._arrangement, files=files, **asdict(progress))
            self._storage.commit(name, sign_manifest(manifest, self._key))

        self._from_rank_0(commit, f"committing the checkpoint {name}")
        log_event(log, "checkpoint_committed", logging.DEBUG, checkpoint=name)
        if rank == 0:
            self._retain()

    def _abandon(self, name: str) -> None:
        """Remove what a failed save has written; if that fails too, the next attempt at the job does."""
        if dist.get_rank(self._group) == 0:
            with suppress(FoedusError):
                self._storage.remove(name)

    def _retain(self) -> None:
        """Remove the oldest; it is no failed save if that fails."""
        try:
            names = self._storage.committed()
            whole = [name for name in names if name not in self._passed_over]
            for name in [*self._passed_over.intersection(names), *whole[: -self._keep]]:
                self._storage.remove(name)
        except FoedusError as error:
            log_event(log, "checkpoint_not_removed", logging.WARNING, error)

    def _remove_all(self) -> None:
        for name in self._storage.committed():
            self._storage.remove(name)

    def _verified(self, name: str) -> Manifest:
        """The manifest, once every file has been read by one of the ranks."""
        manifest = verify_manifest(
            self._from_rank_0(lambda: self._storage.manifest(name), f"reading the checkpoint {name}"), self._key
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
            list_stored_tensors(index), same_arrangement, lambda pieces: read_shards(pieces, reader, self._group)
        )

    def _from_rank_0(self, action: Callable[[], T], doing: str) -> T:
        return run_on_rank_0(action, doing, self._group)
