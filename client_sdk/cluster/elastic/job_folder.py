"""A job's private folder on one machine: what its ranks are to do, the model they get, what they give back."""

from __future__ import annotations

import logging
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from ....core.configuration import Settings, validate_json
from ....core.files import lock_folder, private_folder, storage_errors, write_private
from ....core.logs import log_event
from ....errors import StoreError
from ....plan import ExamplePrivacy, LocalTraining
from ...cluster_settings import ClusterSettings, ParallelLayout
from ...config import TaskEntry

log = logging.getLogger(__name__)

KEPT_DUMPS = 8


class ClusterJob(Settings):
    """What ranks are to do, as every machine hears of it, with a task by name, never its code.

    Attributes:
        kind: one round's training, one evaluation; or what the planner needs is measured, or a timeline recorded.
        task: the task's name.
        code_sha256: of the code that the client has; a machine with other code refuses.
        received_sha256: of the file with the model that it starts from.
        layout: over how many ranks, at best.
        settings: how ranks work here.
        checkpoints: the folder or URL of the job's checkpoints; None: none are kept.
        privacy: DP-SGD with the noise settled, or None.
        training, seed, run, round, site: as in ``TrainingJob``; an evaluation leaves them as they are.
    """

    kind: Literal["train", "evaluate", "probe", "profile"]
    task: str
    code_sha256: str
    received_sha256: str
    layout: ParallelLayout
    settings: ClusterSettings
    checkpoints: str | None = None
    training: LocalTraining | None = None
    privacy: ExamplePrivacy | None = None
    seed: int = 0
    run: str = ""
    round: int = 0
    site: str = ""


class LocalJob(Settings):
    """``job.json``: a job, where this machine has the task's code, and beside the client what signs checkpoints."""

    job: ClusterJob
    entry: TaskEntry
    base_folder: Path
    checkpoint_key: str = ""


class JobResult(Settings):
    """What a job gave, beside the trained model."""

    num_examples: int
    num_steps: int = 0
    metrics: dict[str, float]


@dataclass(frozen=True, slots=True)
class JobFolder:
    """The paths of one job on one machine."""

    path: Path

    @property
    def received(self) -> Path:
        """The model to start from; only beside the client."""
        return self.path / "received.safetensors"

    @property
    def trained(self) -> Path:
        """The trained model, complete as soon as there is a result."""
        return self.path / "trained.safetensors"

    def stacks(self, rank: int) -> Path:
        """Where a rank writes what it was doing when it was asked."""
        return self.path / f"rank-{rank}.stacks"

    def collectives(self, rank: int) -> Path:
        """Where a rank writes its last collectives, as torch's flight recorder has them (JSON)."""
        return self.path / f"rank-{rank}.collectives.json"

    def write_job(self, local: LocalJob) -> None:
        """Say what is to be done."""
        write_private(self.path / "job.json", local.model_dump_json())

    def job(self) -> LocalJob:
        """What is to be done.

        Raises:
            ConfigError: ``job.json`` is malformed.
        """
        return validate_json(LocalJob, (self.path / "job.json").read_text(), "job.json")

    def commit(self, result: JobResult) -> None:
        """Give the result, whole or not at all; with it, the trained model counts."""
        write_private(self.path / "result.json", result.model_dump_json())

    def result(self) -> JobResult | None:
        """The result, if there is one."""
        try:
            return validate_json(JobResult, (self.path / "result.json").read_text(), "result.json")
        except FileNotFoundError:
            return None


@dataclass(frozen=True, slots=True)
class DumpArchiver:
    """Keeps what a job's hung ranks were doing: a folder for each time under ``dumps``, the newest few of all jobs."""

    folder: JobFolder
    dumps: Path
    name: str

    def __call__(self, generation: int) -> None:
        """Keep what a generation's ranks wrote; a full disk is no reason to stop the others."""
        target = self.dumps / f"{self.name}-{generation}"
        found = [path for pattern in ("*.stacks", "*.collectives.json") for path in self.folder.path.glob(pattern)]
        try:
            private_folder(target)
            with storage_errors(f"keeping what the ranks were doing in {target}"):
                for path in found:
                    shutil.copyfile(path, target / path.name)
                    path.unlink()
        except StoreError as error:
            log_event(log, "stacks_not_kept", logging.WARNING, error)
            return
        log_event(log, "stacks_kept", logging.WARNING, folder=target)
        by_age = sorted(self.dumps.iterdir(), key=lambda folder: folder.stat().st_mtime)
        for old in by_age[:-KEPT_DUMPS]:
            shutil.rmtree(old, ignore_errors=True)


@contextmanager
def job_folder(under: Path) -> Iterator[JobFolder]:
    """A new folder for one job, gone at the end; those that killed processes left behind go first.

    Raises:
        StoreError: it cannot be made.
    """
    private_folder(under)
    _sweep(under)
    with storage_errors(f"creating a folder in {under}"):
        path = Path(tempfile.mkdtemp(prefix="job-", dir=under))
    lock = lock_folder(path, hint="this cannot be: the folder is new")
    try:
        yield JobFolder(path)
    finally:
        shutil.rmtree(path, ignore_errors=True)
        os.close(lock)


def _sweep(under: Path) -> None:
    for path in under.glob("job-*"):
        try:
            lock = lock_folder(path, hint="its job is under way")
        except StoreError:
            continue
        shutil.rmtree(path, ignore_errors=True)
        os.close(lock)
