"""Site state on disk. See docs/design/fault-tolerance.md.

Each training job stages one immutable *version*, a folder that is complete before the job's update can leave the site::

    RUN/ROUND.MODEL.SCOPE/GROUP.safetensors    the tensors; a group that is carried over is a hard link
    RUN/ROUND.MODEL.SCOPE/groups.json          each group's SHA-256
    RUN/counted                                the versions that the server last reported as counted, newest last
    RUN/ended                                  present once the run has ended

The version of a job that neither has nor uses state is an empty file, which costs fewer writes than a folder.

Nothing is applied in place: each assignment names the version to read. A crash or a lost message can therefore neither
lose nor repeat a change. Only ``StoredState`` touches tensors, in the process that runs the task.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from safetensors.numpy import load, save

from ...core.files import private_folder, remove_path, storage_errors, sync_file, sync_folder, write
from ...core.logs import log_event
from ...errors import Corrupt, NotFound, StoreError
from ...models.site_state import SiteState, Tensors
from ...protos.messages import Assignment, CountedUpdate, Release, Work

log = logging.getLogger(__name__)

KEPT_VERSIONS = 2  # counted ones; the older serves a queued evaluation, or a server that was restored by one round
KEPT_SECONDS = 30 * 86400  # after the run's end, so that it can still be extended
PERMANENT_PREFIX = "personal"  # groups that never expire

_VERSION = re.compile(r"(\d+)\.[0-9a-f]{16}\.[0-9a-f]{8}")
_MANIFEST = "groups.json"


@dataclass(frozen=True, slots=True)
class StoredState:
    """The version that a job reads, if any, and the reason why it is not the counted one, if it is not."""

    folder: Path | None = None
    lost: str = ""

    def open(self) -> SiteState:
        """Return the state. Groups are read when they are requested."""
        if self.folder is None:
            return SiteState(lost=self.lost)
        try:
            digests = _read_manifest(self.folder)
        except Corrupt as error:
            return SiteState(lost=str(error))
        readers = {group: partial(_read_group, self.folder, group, sha256) for group, sha256 in digests.items()}
        return SiteState(readers, lost=self.lost)

    def save_next(self, state: SiteState, output: Path) -> None:
        """Write the version that follows this one to the new path ``output``. ``state`` came from ``open``."""
        digests = {}
        with storage_errors(f"writing to {output}"):
            if not (state.used or state.staged or state.list_groups()):
                output.touch(mode=0o600)
                return
            output.mkdir(mode=0o700, exist_ok=True)
            if self.folder is not None and (carried := set(state.list_groups()) - set(state.staged)):
                digests = {group: sha256 for group, sha256 in _read_manifest(self.folder).items() if group in carried}
                for group in digests:
                    with suppress(FileNotFoundError):  # whoever reads the group learns of the loss
                        _link(_group_path(self.folder, group), _group_path(output, group))
        for group, tensors in state.staged.items():
            if tensors:
                content = save(tensors)
                write(_group_path(output, group), content, mode=0o600)
                digests[group] = hashlib.sha256(content).hexdigest()
        write(output / _MANIFEST, json.dumps(digests), mode=0o600, durable=state.used or bool(digests))


@dataclass(frozen=True, slots=True)
class StateStore:
    """The state of all runs at a site. Only the site process changes it; any process may read it."""

    folder: Path

    def select(self, assignment: Assignment) -> StoredState:
        """Return the state of the update that the assignment names as counted."""
        run, counted, scope = assignment.work.run, assignment.counted, _scope(assignment)
        versions = [name for name in self._list_versions(run) if name.endswith(scope)]
        if counted is None:  # in gossip, every update counts
            limit = assignment.work.round + (not assignment.work.phase.trains)
            earlier = [name for name in versions if _round(name) < limit]
            return StoredState(self.folder / run / earlier[-1] if earlier else None)
        if counted.round == 0:
            return StoredState()
        if (name := _prefix(counted) + scope) in versions:
            return StoredState(self.folder / run / name)
        nearest = [name for name in self._read_counted(run) if name in versions]
        cause = "the site's files were lost, or come from a backup"
        if nearest and _round(nearest[-1]) > counted.round:
            cause = "the server was restored from a backup, and the site has since replaced that state"
        lost = f"the server last counted its update of round {counted.round}, whose state is missing ({cause})"
        return StoredState(self.folder / run / nearest[-1] if nearest else None, lost)

    @contextmanager
    def stage(self, assignment: Assignment) -> Iterator[Path]:
        """Yield a path for ``StoredState.save_next``, which becomes this round's version if the block succeeds."""
        work, folder = assignment.work, self.folder / assignment.work.run
        with storage_errors(f"writing to {folder}"):
            private_folder(self.folder)
            output = private_folder(folder) / f".{secrets.token_hex(8)}"
        try:
            yield output
            name = _prefix(CountedUpdate(work.round, assignment.model_sha256)) + _scope(assignment)
            source, versions = self.select(assignment).folder, self._list_versions(work.run)
            kept = {*self._read_counted(work.run), source.name if source else ""}
            kept |= {other for other in versions if _round(other) == work.round - 1}  # a late update may yet count
            self._keep_only(work.run, {other for other in versions if other in kept and _round(other) != work.round})
            with storage_errors(f"writing to {folder}"):
                has_tensors = any(output.glob("*.safetensors"))
                output.rename(folder / name)
                (folder / "ended").unlink(missing_ok=True)  # the run was extended
                for path in (folder, self.folder, self.folder.parent) if has_tensors else ():
                    sync_folder(path)
        finally:
            _remove(output)

    def discard(self, work: Work) -> None:
        """Durably delete the version that a round has staged, or raise ``StoreError``."""
        folder = self.folder / work.run
        with storage_errors(f"removing the state of round {work.round} from {folder}"):
            for path in list(folder.glob(f"{work.round}.*")):
                remove_path(path)
            sync_folder(folder)

    def record(self, message: Assignment | Release) -> None:
        """Note which update the server has counted, and whether the run has ended. A failure is only logged."""
        run, counted = message.work.run, message.counted
        if counted is None or not (versions := self._list_versions(run)):
            return
        before = self._read_counted(run)
        found = [name for name in versions if name.startswith(_prefix(counted))]
        after = before
        if found or counted.round == 0:
            after = [*(name for name in before if _round(name) < counted.round), *found][-KEPT_VERSIONS:]
        ended = isinstance(message, Release) and message.run_ended and not (self.folder / run / "ended").exists()
        try:
            if after != before or ended:  # the server repeats the fact while the run lasts
                write(self.folder / run / "counted", "\n".join(after), mode=0o600, durable=ended)
            if ended:
                self._keep_only(run, set(after[-1:]))
                write(self.folder / run / "ended", "", mode=0o600, durable=False)
        except StoreError as error:
            log_event(log, "counted_update_not_stored", logging.WARNING, error, run=run)

    def recover(self) -> None:
        """Delete the unfinished versions that a crash has left. Call this before any job starts."""
        for path in list(self.folder.glob("*/.*")):
            _remove(path)

    def expire(self, now: float) -> None:
        """Delete the state of runs that ended long before ``now``, in Unix seconds, except for personal weights."""
        for marker in list(self.folder.glob("*/ended")):
            with suppress(OSError):
                if now - marker.stat().st_mtime < KEPT_SECONDS:
                    continue
                for path in list(marker.parent.glob("*/*.safetensors")):
                    if not path.name.startswith(PERMANENT_PREFIX):
                        path.unlink()
                if not any(marker.parent.glob("*/*.safetensors")):
                    shutil.rmtree(marker.parent)

    def list_runs(self) -> list[str]:
        """Return the runs with a counted state that holds tensors."""
        found = []
        for marker in self.folder.glob("*/counted"):
            with suppress(NotFound, OSError):
                if any(self._find_counted(marker.parent.name).glob("*.safetensors")):
                    found.append(marker.parent.name)
        return sorted(found)

    def open_counted(self, run: str) -> SiteState:
        """Return the last state that the server has reported as counted. Raise ``NotFound`` if there is none."""
        return StoredState(self._find_counted(run)).open()

    def find_counted_round(self, run: str) -> int:
        """Return the round in which the state of ``open_counted`` was trained. Raise ``NotFound`` if there is none."""
        return _round(self._find_counted(run).name)

    def has_ended(self, run: str) -> bool:
        """Return whether the server has reported the end of a run, and with it the last counted update."""
        return (self.folder / run / "ended").exists()

    def _find_counted(self, run: str) -> Path:
        names = self._read_counted(run)
        if not names or not (self.folder / run / names[-1]).exists():
            raise NotFound(f"{self.folder} has no state of a counted update in run {run}")
        return self.folder / run / names[-1]

    def _list_versions(self, run: str) -> list[str]:
        try:
            return sorted(filter(_VERSION.fullmatch, os.listdir(self.folder / run)), key=_round)  # noqa: PTH208
        except OSError:
            return []

    def _read_counted(self, run: str) -> list[str]:
        try:
            return list(filter(_VERSION.fullmatch, (self.folder / run / "counted").read_text(errors="replace").split()))
        except OSError:
            return []

    def _keep_only(self, run: str, versions: set[str]) -> None:
        for name in set(self._list_versions(run)) - versions:
            _remove(self.folder / run / name)


def _scope(assignment: Assignment) -> str:
    """Return a digest that keeps state from passing to another task, or from non-private training into DP-SGD."""
    return hashlib.sha256(f"{assignment.task}/{assignment.privacy is not None}".encode()).hexdigest()[:8]


def _prefix(update: CountedUpdate) -> str:
    return f"{update.round}.{update.model_sha256[:16]}."


def _round(version: str) -> int:
    return int(version.partition(".")[0])


def _group_path(version: Path, group: str) -> Path:
    return version / f"{group}.safetensors"


def _link(source: Path, target: Path) -> None:
    try:
        target.hardlink_to(source)
    except OSError:  # not every file system has hard links
        shutil.copy(source, target)
        sync_file(target)


def _remove(version: Path) -> None:
    shutil.rmtree(version, ignore_errors=True)
    with suppress(OSError):
        version.unlink()


def _read_manifest(version: Path) -> dict[str, str]:
    try:
        if version.is_file() and not version.stat().st_size:
            return {}
        return dict(json.loads((version / _MANIFEST).read_bytes()))
    except (OSError, ValueError, TypeError):
        raise Corrupt(f"the state of round {_round(version.name)} is missing or damaged") from None


def _read_group(version: Path, group: str, sha256: str) -> Tensors:
    try:
        content = _group_path(version, group).read_bytes()
    except FileNotFoundError:
        content = b""
    except OSError as error:
        raise StoreError(f"reading the site state {group!r}: {error.strerror}") from error
    if hashlib.sha256(content).hexdigest() != sha256:
        raise Corrupt(f"its file of round {_round(version.name)} is missing or damaged")
    return {name: values if values.flags.writeable else values.copy() for name, values in load(content).items()}
