"""Per-machine job folder that holds the job description, the input model and the result."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from pydantic import ConfigDict, Field

from ....algorithms.auto_schedule import AutomaticTraining
from ....core.configuration import Settings, validate_json
from ....core.files import lock_folder, private_folder, remove_path, storage_errors, write_private
from ....errors import StoreError
from ....models.base_state import get_run_head
from ....plan import ExamplePrivacy, LocalTraining
from ....protos.messages import LayerReport
from ...config import TaskEntry
from ...config.cluster import ClusterSettings, ParallelLayout
from ...config.data_rules import DataRules, Imitation, get_data_rules
from ...task import DpSgdParameters
from ...training.class_numbering import DeclaredNames

JobKind = Literal[
    "train",
    "evaluate",
    "sum",
    "evaluate-units",
    "rehearse",
    "rehearse-evaluation",
    "probe",
    "profile",
    "offload",
    "layers",
]


class JobCorrection(Settings):
    """The description of an algorithm's gradient correction.

    Attributes:
        strength: Its strength, unless that is a vector.
        anchor_is_start: Its anchor is the input model.
        files: Its vectors that are files on the client's machine.
        sha256: Its digest, or "" if it follows from ``training.proximal_mu``.
    """

    strength: float
    anchor_is_start: bool
    files: tuple[str, ...]
    sha256: str


class JobTuning(Settings):
    """A round with ``privacy.tune = "auto"``.

    Attributes:
        terms: The DP-SGD parameters that were charged to the ledger.
        sha256: The digest of the server's settings, which are a file on the client's machine.
        structure: The run's encoded model structure, if it has one.
    """

    terms: DpSgdParameters
    sha256: str
    structure: str = ""


class ClusterJob(Settings):
    """Job description that rank 0 broadcasts. It names a task but never contains code.

    Attributes:
        kind: Train for one round, evaluate, rehearse DP-SGD, measure costs for the planner ("probe"), record traces
            ("profile") or move the frozen base from one GPU to host memory ("offload"). "sum" adds up clipped
            gradients for shared noise, and "evaluate-units" is private evaluation, which has its own rehearsal.
            "layers" compares the noise of a run among ``num_sites`` sites with the model's size.
        head: The only layer that trains, if the run has frozen the others.
        offload_slot: The index of that GPU on the client's machine.
        number: Position among the jobs of the same ranks, from 1.
        task: Task name.
        code_sha256: Digest of the client's task code. A machine with different code rejects the job.
        received_sha256: Digest of the input model file.
        layout: Requested parallel layout. Its data-parallel degree shrinks if machines are missing.
        max_slots: The site's limit on a pass of DP-SGD, or 0. Unlike the micro-batch size, no record has a say in it.
        checkpoints: Checkpoint folder or URL. None disables checkpointing.
        privacy: DP-SGD settings, or None. Without ``tuning``, their noise multiplier is calibrated.
        tuning: The automatic DP-SGD settings, or None.
        unpadded: Evaluate without padding examples to each other's length, for a run with DP-SGD.
        correction: The algorithm's gradient correction, or None.
        device: The device type that the client has chosen for a task that names none.
        labels, declared_names: The run's class names and the task's own, so that no rank builds the model to read them.
        data_rules: The site's rules for the task's data.
        imitation: In a trial run, how the ranks draw the synthetic records that replace the task's.
        subset: Train only on these examples of ``list_draws``, if there are any.
        has_checked_split: See ``TrainingJob``.
        training, seed, run, round, rounds, site: See ``TrainingJob``. Evaluation uses only ``training.parameters``.
    """

    kind: JobKind
    offload_slot: int = 0
    number: int = 0
    task: str
    code_sha256: str
    received_sha256: str
    layout: ParallelLayout
    settings: ClusterSettings
    max_slots: int = 0
    checkpoints: str | None = None
    training: AutomaticTraining | LocalTraining | None = None
    privacy: ExamplePrivacy | None = None
    tuning: JobTuning | None = None
    unpadded: bool = False
    correction: JobCorrection | None = None
    data_rules: DataRules = Field(default_factory=get_data_rules)
    imitation: Imitation | None = None
    head: str = Field(default_factory=get_run_head)
    num_sites: int = 0
    has_checked_split: bool = False
    labels: tuple[str, ...] = ()
    declared_names: DeclaredNames | None = None
    seed: int = 0
    run: str = ""
    round: int = 0
    rounds: int = 1
    site: str = ""
    device: Literal["cpu", "cuda"] = "cpu"
    subset: tuple[int, ...] = Field(default=(), repr=False)

    @property
    def is_private(self) -> bool:
        """Whether the job serves a differentially private release."""
        return self.privacy is not None or self.kind in ("evaluate-units", "rehearse-evaluation")


class LocalJob(Settings):
    """Contents of ``job.json``: the current job and the local task entry.

    Only the client's machine has ``files``, the folder with the job's input model and result. The nodes of a Slurm
    job that the site has submitted share its home, and have it too.
    """

    job: ClusterJob
    entry: TaskEntry
    base_folder: Path
    checkpoint_key: str = ""
    files: Path | None = None


class JobResult(Settings):
    """Contents of ``result.json``: counts and metrics of a finished job. Metrics need not be finite.

    ``example_works`` is the result of ``try_example`` after a round of DP-SGD, and ``batch_size`` that of a
    rehearsal's ``BatchSearch``.
    """

    model_config = ConfigDict(allow_inf_nan=True, ser_json_inf_nan="constants")

    num_examples: int
    num_steps: int = 0
    planned_steps: int = 0
    metrics: dict[str, float]
    structure: str = ""  # as a rehearsal has observed it
    doubts: tuple[str, ...] = ()
    counts: str = ""
    example_works: bool | None = None
    batch_size: int | None = None
    layers: LayerReport = LayerReport()


@dataclass(frozen=True, slots=True)
class JobFolder:
    """Files on one machine: the inputs and outputs of one job, or the ``job.json`` of a session."""

    path: Path

    @property
    def description(self) -> Path:
        """Path of ``job.json``."""
        return self.path / "job.json"

    @property
    def received(self) -> Path:
        """Path of the input model, which exists only on the client's machine."""
        return self.path / "received.safetensors"

    @property
    def trained(self) -> Path:
        """Path of the trained model, which is complete once the result is committed."""
        return self.path / "trained.safetensors"

    @property
    def broadcast(self) -> Path:
        """Path of the server's automatic DP-SGD settings, which exists only on the client's machine."""
        return self.path / "broadcast.safetensors"

    @property
    def extras(self) -> Path:
        """Path of a tuned round's noisy statistics, which are complete once the result is committed."""
        return self.path / "extras.safetensors"

    def correction(self, vector: str) -> Path:
        """Return the path of one vector of the gradient correction, which exists only on the client's machine."""
        return self.path / f"correction-{vector}.safetensors"

    def refresh(self) -> None:
        """Read the folder, so that an NFS client notices the files that another machine has just put there."""
        list(self.path.iterdir())

    def write_job(self, local: LocalJob) -> None:
        """Write ``job.json``."""
        write_private(self.description, local.model_dump_json())

    def job(self) -> LocalJob:
        """Read ``job.json``, raising ``ConfigError`` if it is malformed."""
        self.refresh()
        return validate_json(LocalJob, self.description.read_text(), "job.json")

    def commit(self, result: JobResult) -> None:
        """Write the result atomically, which marks the trained model as complete."""
        write_private(self.path / "result.json", result.model_dump_json())

    def result(self) -> JobResult | None:
        """Return the committed result, if any."""
        try:
            self.refresh()
            return validate_json(JobResult, (self.path / "result.json").read_text(), "result.json")
        except FileNotFoundError:
            return None


@contextmanager
def job_folder(under: Path) -> Iterator[JobFolder]:
    """Create a temporary job folder, first removing any left behind by killed processes."""
    private_folder(under)
    _remove_stale(under)
    with storage_errors(f"creating a folder in {under}"):
        path = Path(tempfile.mkdtemp(prefix="new-job-", dir=under))  # an unlocked job-* would count as stale
    lock = lock_folder(path, hint="another process locked the new cluster job's folder; try again")
    try:
        with storage_errors(f"renaming {path}"):
            path = path.rename(under / path.name.removeprefix("new-"))
        yield JobFolder(path)
    finally:
        _unlock_and_remove(path, lock)


def _unlock_and_remove(path: Path, lock: int) -> None:
    """On NFS, a folder whose trained model is still mapped stays until a later job removes it."""
    os.close(lock)
    with suppress(OSError):
        remove_path(path)


def _remove_stale(under: Path) -> None:
    for path in under.glob("job-*"):
        try:
            lock = lock_folder(path, hint="its job is still running")
        except StoreError:
            continue
        _unlock_and_remove(path, lock)
