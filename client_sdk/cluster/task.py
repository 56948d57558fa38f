"""A torch task that trains on a site's own cluster."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from ...core.files import private_folder, storage_errors, write_private
from ...errors import ConfigError
from ...layout import Layout
from ...modelfile import Model, write_model
from ...plan import LocalTraining
from ..cluster_settings import ClusterSettings, ParallelLayout, adapt_for_dpsgd, validate_dpsgd_layout
from ..config import TaskEntry
from ..dpsgd.calibration import resolve_privacy
from ..home import SiteHome
from ..task import DpSgdParameters, LocalResult, Measurement, Task, TrainingJob, never_stop, no_check
from ..tasks.torch_task import TorchTask
from ..training.trainer import Examples
from .collective_errors import JobCancelled
from .elastic.job_folder import ClusterJob, JobFolder, JobResult, LocalJob, job_folder
from .elastic.launch import launch
from .elastic.scheduler import apply_allocation, detect_allocation
from .jobs.auto_layout import choose_layout
from .jobs.site_task import SiteTask
from .model.micro_batches import micro_batch_size
from .state.manifest import KEY_BYTES
from .state.result_file import read_trained


@dataclass(frozen=True, kw_only=True)
class ClusterTask:
    """Fulfils ``PrivateTask``: a round's training and each evaluation is a job of as many processes as the layout says.

    Attributes:
        task: what is trained; its code stays what it is for one process.
        entry: where its code is, for the ranks.
        code_sha256: of that code.
        base_folder: the site's home, which the entry is relative to.
        parallel: over how many processes; "auto": as the planner finds best, once it is known how to train.
        settings: how they work.
        folder: for jobs while they run, for what hung ranks were doing, and for the key that signs checkpoints.
    """

    task: TorchTask
    entry: TaskEntry
    code_sha256: str
    base_folder: Path
    parallel: ParallelLayout | Literal["auto"]
    settings: ClusterSettings
    folder: Path

    def __post_init__(self) -> None:
        if self.parallel != "auto" and self.task.train_function is not None and self.parallel.num_ranks > 1:
            raise ConfigError(
                f"task {self.name!r} has a train_function, which knows nothing of other processes, "
                f"so it cannot train in {self.parallel.num_ranks} of them",
                hint="remove train_function, or the task's layout from site.toml",
            )

    @property
    def name(self) -> str:
        """As ``Task.name``."""
        return self.task.name

    @property
    def train_data(self) -> Callable[[], Examples]:
        """The task's own, for whoever counts its examples."""
        return self.task.train_data

    def layout(self) -> Layout:
        """As ``Task.layout``; in this process."""
        return self.task.layout()

    def initial(self, seed: int) -> Model:
        """As ``Task.initial``; in this process."""
        return self.task.initial(seed)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """As ``Task.train``. What is called off is first saved, within the grace time; no process outlives the call.

        Raises:
            TaskFailed: ranks were lost again and again.
            FoedusError: as ``TorchTask.train``.
        """
        if self.task.train_function is not None:
            return self.task.train(received, job)
        return self._trained(received, job, None)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """As ``TorchTask.private_terms``.

        Raises:
            ConfigError: likewise; or DP-SGD cannot train in the layout.
        """
        validate_dpsgd_layout(ParallelLayout() if self.parallel == "auto" else self.parallel, self.settings)
        return self.task.private_terms(job)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """As ``TorchTask.train_privately``, and as ``train``.

        Raises:
            TaskFailed, FoedusError: as these.
        """
        return self._trained(received, job, self.private_terms(job))

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        """As ``TorchTask.evaluate_examples``; in this process."""
        return self.task.evaluate_examples(model)

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """As ``TorchTask.fingerprint_split``; in this process."""
        return self.task.fingerprint_split(check)

    def _trained(self, received: Model, job: TrainingJob, terms: DpSgdParameters | None) -> LocalResult:
        """By DP-SGD, if there are ``terms``."""
        received.layout.require(self.layout(), f"task {self.name!r}")
        measured = 0  # blocks, which are progress too

        def report_measuring(blocks: int) -> None:
            nonlocal measured
            measured = max(measured, blocks)
            job.report(measured)
            if job.should_stop():
                raise JobCancelled

        try:
            parallel, settings = self._settled(job.training, report_measuring, private=terms is not None)
        except JobCancelled:
            return LocalResult(model=received, num_examples=0, num_steps=0)
        # The same micro-batches, and so the same numbers, also when fewer ranks are left.
        size = micro_batch_size(settings, parallel, job.training.batch_size)
        settings = settings.model_copy(update={"micro_batch_size": size})
        checkpoints = self.settings.checkpoints or (str(job.checkpoints) if job.checkpoints else None)
        with job_folder(self.folder / "jobs") as folder:
            asked = ClusterJob(
                kind="train",
                task=self.name,
                code_sha256=self.code_sha256,
                received_sha256=write_model(folder.received, received).digest(),
                layout=parallel,
                settings=settings,
                checkpoints=checkpoints,
                training=job.training,
                privacy=resolve_privacy(terms) if terms else None,
                seed=job.seed,
                run=job.run,
                round=job.round,
                site=job.site,
            )
            result = self._launched(asked, folder, lambda steps: job.report(measured + steps), job.should_stop)
            if result is None or not result.num_steps:
                return LocalResult(model=received, num_examples=0, num_steps=0)
            return LocalResult(
                model=read_trained(folder.trained, received),
                num_examples=result.num_examples,
                num_steps=result.num_steps,
                metrics=result.metrics,
            )

    def evaluate(self, model: Model) -> Measurement:
        """As ``Task.evaluate``.

        Raises:
            TaskFailed, FoedusError: as ``train``.
        """
        return self.evaluate_interruptibly(model, no_check)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        """As ``evaluate``; what ``check`` raises ends the ranks with their batch, at the latest after the grace time.

        Raises:
            TaskFailed, FoedusError: as ``train``.
        """

        def report(_steps: int) -> None:
            check()

        if self.task.train_function is not None:
            return self.task.evaluate_interruptibly(model, check)
        model.layout.require(self.layout(), f"task {self.name!r}")
        parallel, settings = self._settled(LocalTraining(steps=1, batch_size=self.task.evaluation_batch_size), report)
        if not parallel.shard:
            parallel = parallel.model_copy(update={"dp": 1})  # all ranks see the same batches, so one replica will do
        with job_folder(self.folder / "jobs") as folder:
            asked = ClusterJob(
                kind="evaluate",
                task=self.name,
                code_sha256=self.code_sha256,
                received_sha256=write_model(folder.received, model).digest(),
                layout=parallel,
                settings=settings,
            )
            result = self._launched(asked, folder, report, never_stop)
        if result is None:
            raise AssertionError("an evaluation that nobody stops ends with a result")
        return Measurement(num_examples=result.num_examples, metrics=result.metrics)

    def _launched(
        self, job: ClusterJob, folder: JobFolder, report: Callable[[int], None], should_stop: Callable[[], bool]
    ) -> JobResult | None:
        local = LocalJob(job=job, entry=self.entry, base_folder=self.base_folder, checkpoint_key=self._key())
        return launch(local, folder, self.folder / "dumps", report=report, should_stop=should_stop)

    def _settled(
        self, training: LocalTraining, report: Callable[[int], None], *, private: bool = False
    ) -> tuple[ParallelLayout, ClusterSettings]:
        """The layout and its settings; the planner's, where it has the choice."""
        settings = adapt_for_dpsgd(self.settings) if private else self.settings
        if self.parallel != "auto":
            return self.parallel, settings
        chosen = choose_layout(
            SiteTask(
                name=self.name,
                entry=self.entry,
                code_sha256=self.code_sha256,
                base_folder=self.base_folder,
                folder=self.folder,
                settings=settings,
            ),
            training,
            report=report,
            pipelines=not private,
        )
        return chosen.layout, chosen.settings

    def _key(self) -> str:
        """What signs checkpoints, in hex; made once. It does not lie beside them."""
        path = private_folder(self.folder) / "checkpoints.key"
        with storage_errors(f"reading {path}"):
            if not path.exists():
                write_private(path, secrets.token_hex(KEY_BYTES))
            return path.read_text()


def make_cluster_task(
    task: Task, entry: TaskEntry, code_sha256: str, base_folder: Path, settings: ClusterSettings
) -> ClusterTask:
    """A task of ``site.toml`` that has a layout; what a scheduler says fills what ``settings`` leave open.

    Raises:
        ConfigError: it is no torch task, or brings its own loop.
    """
    if not isinstance(task, TorchTask):
        raise ConfigError(
            f"task {task.name!r} is a {type(task).__name__}; only a TorchTask can have a layout",
            hint=f"remove layout from [tasks.{task.name}]",
        )
    return ClusterTask(
        task=task,
        entry=entry,
        code_sha256=code_sha256,
        base_folder=base_folder,
        parallel=entry.layout or ParallelLayout(),
        settings=apply_allocation(settings, detect_allocation(os.environ)),
        folder=SiteHome(base_folder).cluster,
    )
