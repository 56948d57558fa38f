"""``ClusterTask``: a wrapper that runs a ``TorchTask`` on a site's cluster."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, Literal

from ...algorithms.interface.training_set import TrainingSet
from ...algorithms.private_training.selection import select_private_training
from ...core.class_names import choose_run_labels, get_run_labels
from ...core.parameters import current_parameters
from ...errors import ConfigError
from ...metrics.layout import CountLayout, Counts
from ...metrics.predictions import CountedMetrics
from ...models.frozen_base import Raw
from ...models.layout import Layout
from ...models.modelfile import Model, write_round_model
from ...plan import LocalTraining
from ...privacy.guarantee import Unit
from ...privacy.secagg.parameters.shared_noise import ClippedSum
from ...protos.messages import LayerReport
from ..config import TaskEntry
from ..config.cluster import ClusterSettings, ParallelLayout, adapt_for_dpsgd, validate_dpsgd_layout
from ..config.data_rules import Imitation
from ..dpsgd.batching.physical_batch import CPU_BATCH_SIZE
from ..dpsgd.calibration import repeat_measurement, require_charged, resolve_privacy
from ..dpsgd.checks.doubts import note_doubts
from ..dpsgd.tuning.step import RoundTuning
from ..storage.home import SiteHome
from ..task import (
    DpSgdParameters,
    EvaluationOutline,
    LocalResult,
    Measurement,
    Task,
    TrainingJob,
    evaluates_unpadded,
    never_stop,
    no_check,
    no_report,
)
from ..tasks.means.torch_means import find_means, find_predictions
from ..tasks.recipe import apply_settings, require_separate_records
from ..tasks.torch_columns import train_or_measure
from ..tasks.torch_scales import observe_scales
from ..tasks.torch_task import TorchTask
from ..tasks.typical import keep_typical
from ..training.algorithm.examples import open_wrapped_set
from ..training.algorithm.runner import with_proximal_term
from ..training.algorithm.shared_noise import build_clipped_sum
from ..training.datasets import Data
from ..training.frozen_source import build_frozen, with_own_base
from ..training.loading import CPU
from ..training.optimizer import OptimizerFactory
from ..training.schedule import list_rates
from .collective_errors import JobCancelled
from .elastic.idle import take_turn
from .elastic.job_folder import ClusterJob, JobFolder, JobKind, JobResult, LocalJob, job_folder
from .elastic.pool import RankPool
from .elastic.scheduler import apply_allocation, detect_allocation
from .elastic.secret import create_secret, read_secret
from .jobs.auto_layout import choose_layout
from .jobs.correction import write_correction
from .jobs.exact_results import read_metrics, read_sums
from .jobs.site_task import SiteTask, apply_task_precision, read_device_type
from .jobs.tuning import read_extras, write_tuning
from .model.micro_batches import micro_batch_size
from .state.result_file import read_trained


@dataclass(frozen=True, kw_only=True)
class ClusterTask:
    """A task with DP-SGD support that runs each round's training and each evaluation as a multi-process job.

    Attributes:
        task: The unmodified single-process task.
        entry: The task's entry in ``site.toml``, from which ranks load it.
        code_sha256: Digest of the task code.
        base_folder: The site home, against which ``entry`` is resolved.
        parallel: Data-, tensor- and pipeline-parallel degrees, or "auto" to choose them by benchmarking the task.
        folder: Location of job folders, stack dumps and the cluster's secret.
        ranks: The task's ranks, which stay alive between jobs. ``ranks.close()`` ends them early.
        subset: See ``ClusterJob``.
        imitate: In a trial run, returns how the ranks draw their synthetic records.
    """

    task: TorchTask
    entry: TaskEntry
    code_sha256: str
    base_folder: Path
    parallel: ParallelLayout | Literal["auto"]
    settings: ClusterSettings
    folder: Path
    ranks: RankPool = field(default_factory=RankPool, compare=False, repr=False)
    _ranks_evaluate: dict[str, bool] = field(default_factory=dict, init=False, compare=False, repr=False)
    subset: tuple[int, ...] = field(default=(), repr=False)
    imitate: Callable[[], Imitation] | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if self.parallel != "auto" and self.task.train_function is not None and self.parallel.num_ranks > 1:
            raise ConfigError(
                f"task {self.name!r} has a train_function, which runs in one process, but its parallel layout has "
                f"{self.parallel.num_ranks} ranks",
                hint="remove train_function, or the task's layout from site.toml",
            )

    @property
    def name(self) -> str:
        return self.task.name

    @property
    def train_data(self) -> Callable[[], Data]:
        """Training data of the wrapped task, exposed for counting examples."""
        return self.task.train_data

    @property
    def optimizer(self) -> OptimizerFactory | None:
        """The wrapped task's own optimizer, which shared noise would not use."""
        return self.task.optimizer

    def layout(self) -> Layout:
        """Return the model's tensor layout, without starting ranks."""
        return self.task.layout()

    def initial(self, seed: int) -> Model:
        """Build the initial model, without starting ranks."""
        return self.task.initial(seed)

    def frozen_tensors(self) -> Mapping[str, Raw]:
        """Build the model in this process, and return the bytes of its frozen tensors by name."""
        return build_frozen(self.task)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train on the cluster. A cancelled job checkpoints within ``grace_seconds``, or its ranks are killed.

        Raises:
            TaskFailed: If ranks failed repeatedly.
            FoedusError: See ``TorchTask.train``.
        """
        if self.task.train_function is not None:
            return self.task.train(received, job)
        self._refuse_kept_optimizer(job)
        job = self.task.complete_job(job)
        return train_or_measure(self.task, received, job, None, partial(self._run_training, received, job, None))

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """Return the job's DP-SGD parameters. Raise ``ConfigError`` if the task or layout does not support DP-SGD."""
        validate_dpsgd_layout(ParallelLayout() if self.parallel == "auto" else self.parallel)
        self._refuse_kept_optimizer(job)  # before the ledger is charged
        if job.privacy is not None and self.task.train_function is None:
            self.task.rehearsals.require(job, partial(self._rehearse, job))  # instead of the task's own, in one process
        self.task._cached.people.per_round = True  # the ranks read the IDs in every round
        return self.task.private_terms(job)

    def _rehearse(self, job: TrainingJob) -> bool:
        """Rehearse DP-SGD on the ranks, which then stay for the run's first round."""
        job = apply_settings(self.task.recipe, job)
        data = self.task.training_batches(job, CPU, private=True)
        if not len(data.examples):
            return False

        def report(_steps: int) -> None:
            job.report(0)

        self.task.rehearsals.note_batch_size(job, None)  # an earlier result must not bound this search
        with take_turn(self.folder, partial(report, 0), alone=True), job_folder(self.folder / "jobs") as folder:
            parallel, settings = self._resolve_training_layout(job, report, private=True)
            cluster_job = self._describe_job(
                "rehearse", parallel, settings, training=job.training, privacy=job.privacy, run=job.run, site=job.site
            )
            result = self._complete(cluster_job, folder, report)
        self.task.rehearsals.note_batch_size(job, result.batch_size)
        scales = job.privacy is not None and job.privacy.tunes("scales")  # they need the model in this process
        structure = observe_scales(self.task, self.task.fresh, keep_typical(data), result.structure, scales=scales)
        self.task.note_structure(job, structure)
        note_doubts(*result.doubts)
        return result.num_steps > 0

    def inspect_layers(self, job: TrainingJob, num_sites: int) -> LayerReport:
        """Return the site's part in the choice of what a run trains. See ``torch_layers.inspect_layers``."""

        def report(_steps: int) -> None:
            job.report(0)

        if self.task.train_function is not None:
            return LayerReport()
        job = apply_settings(self.task.recipe, job)
        parallel, settings = self._resolve_training_layout(job, report, private=True)
        with job_folder(self.folder / "jobs") as folder:
            inputs = _write_round(folder, job, None) | {"privacy": job.privacy, "num_sites": num_sites}
            return self._complete(self._describe_job("layers", parallel, settings, **inputs), folder, report).layers

    def _refuse_kept_optimizer(self, job: TrainingJob) -> None:
        if job.training.keep_optimizer_state:
            raise ConfigError(
                f"task {self.name!r} trains on a cluster, whose ranks cannot keep optimizer state between rounds; "
                "remove training.keep_optimizer_state from the plan, or the task's layout from site.toml"
            )

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train on the cluster with DP-SGD. See ``train`` and ``TorchTask.train_privately``."""
        terms, job = repeat_measurement(self.private_terms(job), job)
        require_charged(terms, job, terms.num_examples)
        result = train_or_measure(self.task, received, job, terms, partial(self._run_training, received, job, terms))
        if result.num_examples:  # the ranks have read the data themselves
            require_charged(terms, job, result.num_examples)
        self.task.rehearsals.require(job, partial(self._rehearse, job))
        return result

    def sum_clipped_gradients(self, received: Model, job: TrainingJob) -> ClippedSum:
        """Take this site's part in a step with shared noise on the cluster; see ``SharedNoiseTask``."""

        def report(_steps: int) -> None:
            job.report(0)

        received.layout.require(self.layout(), f"task {self.name!r}")
        terms = self.private_terms(job)
        require_charged(terms, job, terms.num_examples)
        parallel, settings = self._resolve_training_layout(job, report, private=True)
        with job_folder(self.folder / "jobs") as folder:
            inputs = self._write_model(folder, received) | _write_round(folder, job, terms)
            result = self._complete(self._describe_job("sum", parallel, settings, **inputs), folder, report)
            sums = read_sums(folder)
        require_charged(terms, job, result.num_examples)  # the ranks have read the data themselves
        self.task.rehearsals.note_example(job, result.example_works)
        self.task.rehearsals.require(job, partial(self._rehearse, job))
        return build_clipped_sum(terms, *sums)

    def open_training_set(self, received: Model, job: TrainingJob, check: Callable[[], None]) -> TrainingSet:
        """Return the training examples, on which EWC runs the model in this process."""
        self._offload_base(received)
        return open_wrapped_set(self, received, job, check)

    def describe_counts(self, model: Model) -> CountLayout | None:
        """Return the layout of the task's pooled metrics, if it has them."""
        return self.task.describe_counts(model)

    def outline_evaluation(self) -> EvaluationOutline:
        """Delegate to ``TorchTask.outline_evaluation``. Metrics are tested on the CPU, as the ranks hold the GPUs."""
        outline = replace(self.task.outline_evaluation(), find_means=partial(find_means, self.task, CPU))
        outline = replace(outline, find_weight_obstacle=str)  # the whole model may not fit in this process
        return replace(outline, find_predictions=partial(find_predictions, self.task, CPU))

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        """Yield the metrics of each example, in the order of ``evaluate_units``."""
        return chain.from_iterable(self.evaluate_units(model, no_check))

    @property
    def privacy_unit(self) -> Unit:
        """The wrapped task's unit of differential privacy."""
        return self.task.privacy_unit

    def evaluate_people(self, model: Model) -> Iterator[Sequence[Mapping[str, float]]]:
        """Yield the metrics of each person's examples."""
        if self.task.person is None:
            raise ConfigError(f"task {self.name!r} names no person")
        return self.evaluate_units(model, no_check)

    def evaluate_units(self, model: Model, check: Callable[[], None]) -> Iterator[Sequence[Mapping[str, float]]]:
        """Evaluate each held-out example alone, and yield the metrics by privacy unit. ``check`` raises to cancel."""

        def report(_steps: int) -> None:
            check()

        require_separate_records(self.task.recipe)
        model.layout.require(self.layout(), f"task {self.name!r}")
        if self.task.train_function is not None:
            return self._evaluate_here(model)
        job = self._describe_evaluation("evaluate-units", model, report)
        if not self._rehearse_evaluation(job, report):
            return self._evaluate_here(model)
        with job_folder(self.folder / "jobs") as folder:
            self._complete(job.model_copy(update=self._write_model(folder, model)), folder, report)
            return read_metrics(folder)

    def _rehearse_evaluation(self, job: ClusterJob, report: Callable[[int], None]) -> bool:
        """Return whether the ranks can evaluate single examples. They would count every one that raises as missing."""
        if job.layout.pp > 1:
            return False
        is_whole = job.layout.tp == 1 and not job.layout.shard
        is_on_cpu = job.device == "cpu" and job.settings.sbatch is None  # Slurm's nodes choose their own device
        if is_whole and is_on_cpu:
            return True
        key = repr((job.layout, job.training))
        if key not in self._ranks_evaluate:
            with job_folder(self.folder / "jobs") as folder:
                result = self._complete(job.model_copy(update={"kind": "rehearse-evaluation"}), folder, report)
            if result.example_works is None:  # there is no held-out set yet
                return True
            self._ranks_evaluate[key] = result.example_works
        return self._ranks_evaluate[key]

    def _evaluate_here(self, model: Model) -> Iterator[Sequence[Mapping[str, float]]]:
        self._offload_base(model)
        if self.task.person is not None:
            return self.task.evaluate_people(model)
        return ([metrics] for metrics in self.task.evaluate_examples(model))

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Delegate to ``TorchTask.fingerprint_split``, without starting ranks."""
        return self.task.fingerprint_split(check)

    def open_records(self, *, held_out: bool) -> object:
        """Delegate to ``TorchTask.open_records``."""
        return self.task.open_records(held_out=held_out)

    def fingerprint_sample(self) -> str:
        """Delegate to ``TorchTask.fingerprint_sample``."""
        return self.task.fingerprint_sample()

    def _run_training(self, received: Model, job: TrainingJob, dpsgd: DpSgdParameters | None) -> LocalResult:
        """Run a training job, with DP-SGD if ``dpsgd`` is given."""
        received.layout.require(self.layout(), f"task {self.name!r}")
        corrector = with_proximal_term(received, job).corrector
        tuned = dpsgd if select_private_training(job).measuring_rounds else None
        scheduled = RoundTuning(tuned, received.layout, job).job if tuned else job
        probed = 0  # probed blocks also count as progress

        def report_probe(blocks: int) -> None:
            nonlocal probed
            probed = max(probed, blocks)
            job.report(probed)
            if job.should_stop():
                raise JobCancelled

        try:
            parallel, settings = self._resolve_training_layout(job, report_probe, private=dpsgd is not None)
        except JobCancelled:
            return LocalResult(model=received, num_examples=0, num_steps=0)
        checkpoints = self.settings.checkpoints or (str(job.checkpoints) if job.checkpoints else None)
        with job_folder(self.folder / "jobs") as folder:
            inputs = self._write_model(folder, received) | _write_round(folder, job, dpsgd)
            if corrector:
                inputs["correction"] = write_correction(folder, corrector, received)
            cluster_job = self._describe_job("train", parallel, settings, checkpoints=checkpoints, **inputs)
            result = self._launch(cluster_job, folder, lambda steps: job.report(probed + steps), job.should_stop)
            if result is None or not result.num_examples:
                return LocalResult(model=received, num_examples=0, num_steps=0)
            if dpsgd is not None:
                self.task.rehearsals.note_example(job, result.example_works)
            return LocalResult(
                model=read_trained(folder.trained, received) if result.num_steps else received,
                extras=read_extras(folder) if tuned else {},
                num_examples=result.num_examples,
                num_steps=result.num_steps,
                metrics=result.metrics,
                learning_rates=list_rates(scheduled, result.num_steps, result.planned_steps),
            )

    def evaluate(self, model: Model) -> Measurement:
        """Evaluate on the cluster. Errors are the same as for ``train``."""
        return self.evaluate_interruptibly(model, no_check)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        """Evaluate on the cluster. If ``check`` raises, the ranks stop after their batch or after ``grace_seconds``."""

        def report(_steps: int) -> None:
            check()

        if self.task.train_function is not None:
            return self.task.evaluate_interruptibly(model, check)
        model.layout.require(self.layout(), f"task {self.name!r}")
        job = self._describe_evaluation("evaluate", model, report)
        with job_folder(self.folder / "jobs") as folder:
            result = self._complete(job.model_copy(update=self._write_model(folder, model)), folder, report)
        counts = Counts.from_text(result.counts) if result.counts else None
        metrics = CountedMetrics(result.metrics, counts.layout, [counts]) if counts else result.metrics
        return Measurement(num_examples=result.num_examples, metrics=metrics)

    def _describe_evaluation(self, kind: JobKind, model: Model, report: Callable[[int], None]) -> ClusterJob:
        training = LocalTraining(steps=1, batch_size=self.task.evaluation_batch_size, parameters=current_parameters())
        last = self.ranks.last
        if self.parallel == "auto" and last:  # another layout would need new ranks
            parallel, settings = last.job.layout, last.job.settings
        else:
            parallel, settings = self._resolve_layout(training, report, private=kind == "evaluate-units")
        settings, labels = settings.model_copy(update={"compression": "none"}), choose_run_labels(model.layout.labels)
        return self._describe_job(
            kind, parallel, settings, labels=labels, training=training, unpadded=evaluates_unpadded()
        )

    def _describe_job(
        self, kind: JobKind, parallel: ParallelLayout, settings: ClusterSettings, **fields: Any
    ) -> ClusterJob:
        fields = {"labels": get_run_labels(), "received_sha256": ""} | fields
        limits = self.task.examples_at_once, self.settings.micro_batch_size or self.task.micro_batch_size
        return ClusterJob(
            kind=kind,
            task=self.name,
            code_sha256=self.code_sha256,
            declared_names=self.task.declare_classes(),
            device=read_device_type(self.task),
            layout=parallel,
            subset=self.subset,
            imitation=self.imitate() if self.imitate else None,
            settings=settings,
            max_slots=min(filter(None, limits), default=0),
            **fields,
        )

    def _write_model(self, folder: JobFolder, model: Model) -> dict[str, Any]:
        """Give the ranks a model file with every tensor, and return its fields of the job. A base is stored once."""
        model = with_own_base(model, self)
        if model.base is not None and model.base.store is not None:
            model.base.fill_store()
        digest = write_round_model(folder.received, model).digest()
        return {"received_sha256": digest, "labels": choose_run_labels(model.layout.labels)}

    def _complete(self, job: ClusterJob, folder: JobFolder, report: Callable[[int], None]) -> JobResult:
        """Run a job that has no partial result. ``report`` raises to cancel it."""
        result = self._launch(job, folder, report, never_stop)
        if result is None:
            raise AssertionError(f"the {job.kind!r} job ended without a result although it was not stopped")
        return result

    def _launch(
        self, job: ClusterJob, folder: JobFolder, report: Callable[[int], None], should_stop: Callable[[], bool]
    ) -> JobResult | None:
        local = LocalJob(
            job=job,
            entry=self.entry,
            base_folder=self.base_folder,
            checkpoint_key=read_secret(create_secret(self.folder)).hex(),
        )
        with ExitStack() as stack:
            if job.kind != "rehearse":  # which has its turn already
                stack.enter_context(take_turn(self.folder, partial(report, 0), alone=False))
            return self.ranks.run(local, folder, self.folder / "dumps", report=report, should_stop=should_stop)

    def _offload_base(self, model: Model) -> None:
        """Make room for ``model`` on the GPU of this process, where an idle rank may hold another copy of its base."""
        last, device = self.ranks.last, self.task.checked_device
        if last and self.ranks.has_idle_ranks and model.frozen and device.type == "cuda":
            job = last.job.model_copy(update={"kind": "offload", "offload_slot": device.index or 0})
            with job_folder(self.folder / "jobs") as folder:
                self._launch(job, folder, no_report, never_stop)

    def _resolve_training_layout(
        self, job: TrainingJob, report: Callable[[int], None], *, private: bool
    ) -> tuple[ParallelLayout, ClusterSettings]:
        parallel, settings = self._resolve_layout(job.training, report, private=private)
        batch_size = job.training.batch_size
        if private:  # a Poisson sample may exceed the plan's batch size, and automatic settings ignore it
            batch_size = settings.micro_batch_size or batch_size
            is_on_cpu = read_device_type(self.task) == "cpu" and settings.sbatch is None
            if is_on_cpu and self.task.person is None:
                batch_size = max(batch_size, CPU_BATCH_SIZE)
        # Fix the micro-batch size, so that the result does not change if the job continues with fewer ranks.
        size = micro_batch_size(settings, parallel, batch_size)
        if private and self.task.examples_at_once:
            size = min(size, self.task.examples_at_once)
        elif self.settings.micro_batch_size is None:
            size = min(size, self.task.micro_batch_size or size)
        if private:
            size = self.task.rehearsals.limit_batch_size(job, size) or size
        return parallel, settings.model_copy(update={"micro_batch_size": size})

    def _resolve_layout(
        self, training: LocalTraining, report: Callable[[int], None], *, private: bool = False
    ) -> tuple[ParallelLayout, ClusterSettings]:
        """Return the layout and its settings, running the planner if the layout is "auto"."""
        settings = adapt_for_dpsgd(self.settings) if private else self.settings
        settings = apply_task_precision(settings, self.task)
        if self.parallel != "auto":
            return self.parallel, settings
        limit = self.task.micro_batch_size
        if private:
            limit = self.task.examples_at_once or limit
        choice = choose_layout(
            SiteTask(
                name=self.name,
                entry=self.entry,
                code_sha256=self.code_sha256,
                base_folder=self.base_folder,
                folder=self.folder,
                settings=settings,
                max_micro_batch_size=limit,
                device=read_device_type(self.task),
                imitation=self.imitate() if self.imitate else None,
            ),
            training,
            report=report,
            pipelines=not private,
        )
        return choice.chosen.layout, choice.chosen.apply(settings)


def _write_round(folder: JobFolder, job: TrainingJob, terms: DpSgdParameters | None) -> dict[str, Any]:
    """Return the fields of a ``ClusterJob`` that describe a round, and write any automatic settings."""
    fields = {
        "training": job.training,
        "has_checked_split": job.has_checked_split,
        "seed": job.seed,
        "run": job.run,
        "round": job.round,
        "rounds": job.rounds,
        "site": job.site,
    }
    if terms is None:
        return fields
    if not select_private_training(job).measuring_rounds:
        return fields | {"privacy": resolve_privacy(terms)}
    return fields | {"privacy": terms.privacy, "tuning": write_tuning(folder, terms, job.broadcast, job.structure)}


def make_cluster_task(
    task: Task, entry: TaskEntry, code_sha256: str, base_folder: Path, settings: ClusterSettings
) -> ClusterTask:
    """Wrap a task that has a layout in ``site.toml``, filling unspecified settings from the scheduler.

    Raises:
        ConfigError: If the task is not a ``TorchTask``, or combines a ``train_function`` with several ranks.
    """
    if not isinstance(task, TorchTask):
        raise ConfigError(
            f"task {task.name!r} is a {type(task).__name__}; "
            "only a TorchTask can have a layout for distributed training",
            hint=f"remove layout from [tasks.{task.name}]",
        )
    if task.cache_data:  # the ranks read the data in every job, and the privacy checks must see the same
        task = replace(task, cache_data=False)
    settings, folder = apply_allocation(settings, detect_allocation(os.environ)), SiteHome(base_folder).cluster
    if settings.needs_other_machines:  # so that it can be copied to them before the first job
        read_secret(create_secret(folder))
    return ClusterTask(
        task=task,
        entry=entry,
        code_sha256=code_sha256,
        base_folder=base_folder,
        parallel=entry.layout or ParallelLayout(),
        settings=settings,
        folder=folder,
    )
