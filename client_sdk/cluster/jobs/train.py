"""Training and evaluation jobs, as run by each rank."""

from __future__ import annotations

import hashlib
import logging
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch
from pydantic import TypeAdapter, ValidationError
from torch import nn
from torch.utils.data import Subset

from .... import __version__
from ....algorithms.private_training.fixed import calibrate_dp_sgd
from ....algorithms.private_training.selection import select_private_training
from ....core.files import private_folder, write_private
from ....core.logs import log_event
from ....errors import ConfigError
from ....metrics.predictions import CountedMetrics
from ....models.layout import Layout
from ....models.modelfile import ModelFile
from ....plan import LocalTraining
from ...dpsgd.calibration import require_charged
from ...dpsgd.encoder_cache.store import OutputStore
from ...dpsgd.tuning.step import RoundTuning
from ...dpsgd.units import plan_people
from ...storage.home import SiteHome
from ...task import DpSgdParameters, TrainingJob, no_check, unpadded_evaluation
from ...tasks.recipe import apply_schedule
from ...tasks.torch_task import TorchTask
from ...training.checkpoint import Progress
from ...training.conversion import module_to_layout
from ...training.datasets import Data, list_draws
from ...training.loading import Batches, avoid_single_example
from ..collective_errors import JobCancelled, run_on_rank_0
from ..elastic.job_folder import JobResult, LocalJob
from ..elastic.rank import RankContext
from ..mesh import make_mesh
from ..model.meta_init import build_on_meta
from ..model.micro_batches import micro_batch_size
from ..parallel.build import parallelize_model
from ..parallel.optimizers import add_optimizers, load_weights
from ..parallel.resident_model import ResidentModel
from ..parallel.sharded import ShardedModel
from ..parallel.tensor_check import TensorParallelConfig, find_tp_config, summarise_sharding
from ..parallel.tensor_plan import Style
from ..state.model_io import write_trained
from ..state.resident_base import identify_base
from ..state.shard_map import ShardMap
from ..training.dpsgd import build_rank_dp_sgd
from ..training.evaluation import evaluate
from ..training.step import any_rank
from ..training.trainer import train
from .correction import load_correction
from .isolation import reload_task
from .monitoring import monitor_job
from .resume import open_checkpointer
from .site_task import load_sample_batch
from .tuning import load_tuning, write_extras

TRIAL_EXAMPLES = 2  # in the batch that validates blocks, pipeline stages and a tensor-parallel plan
UNTRAINED = LocalTraining(steps=1)  # placeholder settings for evaluation, which takes no optimizer step
log = logging.getLogger(__name__)
_STORED = TypeAdapter(tuple[dict[str, Style], bool, list[tuple[tuple[int, int], int]]])


def train_or_evaluate(rank: RankContext) -> None:
    """Run the job and write its result on rank 0. Collective.

    No result is written if the ranks were asked to checkpoint and stop, or if the evaluation was cancelled.

    Raises:
        FoedusError: On every rank, if the task, data or input model is invalid, or training diverged.
    """
    task, device = reload_task(rank)
    if rank.local.job.kind == "train":
        _train(rank, task, device)
    else:
        _evaluate(rank, task, device)


def read_training_job(rank: RankContext) -> TrainingJob:
    """Return the job's settings for the training loop."""
    job = rank.local.job
    if job.training is None:
        raise ConfigError("job.json describes a training job but has no training settings")
    return TrainingJob(
        run=job.run,
        round=job.round,
        rounds=job.rounds,
        site=job.site,
        training=job.training,
        seed=job.seed,
        has_checked_split=job.has_checked_split,
        structure=job.tuning.structure if job.tuning else "",
        report=rank.heartbeat.report,
        should_stop=rank.heartbeat.should_stop,
    )


def read_privacy(rank: RankContext, job: TrainingJob, num_units: int) -> tuple[DpSgdParameters, RoundTuning | None]:
    """Return the DP-SGD parameters for the units that the ranks have read, and any automatic settings. Collective."""
    spec = rank.local.job
    if spec.privacy is None:
        raise ConfigError("job.json describes a job with DP-SGD but has no privacy settings")
    if spec.tuning is None:
        return calibrate_dp_sgd(spec.privacy, job.training, num_units, rounds=1), None
    require_charged(spec.tuning.terms, job, num_units)
    return spec.tuning.terms, load_tuning(rank.folder, spec.tuning.terms, job)


def open_received(rank: RankContext) -> ModelFile | None:
    """Open the input model on rank 0, which alone has the file."""
    if rank.env.rank != 0:
        return None
    return ModelFile.open(rank.folder.received)


def open_cache(rank: RankContext, task: TorchTask) -> OutputStore:
    """Return the encoder outputs that this rank keeps from one job to the next."""
    if rank.resident.encoder_outputs is None:
        rank.resident.encoder_outputs = OutputStore(task.encoder_cache_bytes)
    return rank.resident.encoder_outputs


def recall_verdicts(rank: RankContext, task: TorchTask) -> None:
    """Give a reloaded task the results of DP-SGD's checks in the run's previous job."""
    job, losses = rank.local.job, task.private_losses
    key = repr((job.run, job.code_sha256, rank.local.entry, job.settings, job.data_rules, job.head))
    verdicts, plans, trials = rank.resident.verdicts.get(key, ({}, {}, {}))
    losses.verdicts.update(verdicts)
    losses.plans.update(plans)
    losses.weights.trials.update(trials)
    rank.resident.verdicts = {key: (losses.verdicts, losses.plans, losses.weights.trials)}


def _train(rank: RankContext, task: TorchTask, device: torch.device) -> None:
    job, settings, training_job = rank.local.job, rank.local.job.settings, read_training_job(rank)
    data = replace(task.training_batches(training_job, device, private=job.privacy is not None), check=no_check)
    if job.subset:
        data = list_draws(data)
        data = replace(data, examples=Subset(data.examples, job.subset))  # type: ignore[arg-type]
    data, training_job = avoid_single_example(data, training_job, settings.micro_batch_size)
    people = task.find_units(data.examples) if job.privacy else None
    plan = data.plan(training_job) if people is None else plan_people(training_job.training, people)
    if not plan.num_steps:
        commit_result(rank, JobResult(num_examples=0, metrics={}))
        return
    tuning = None
    if job.privacy is not None:
        parameters, tuning = read_privacy(rank, training_job, plan.num_examples)
    if tuning is not None:
        training_job, plan = tuning.job, replace(plan, num_steps=parameters.steps if parameters.trains else 0)
    training_job = apply_schedule(task.recipe, training_job, plan.num_steps, plan.num_examples)
    size = micro_batch_size(settings, job.layout, training_job.training.batch_size)
    sample = load_sample_batch(task, data, size)
    received = open_received(rank)
    model, shard_map = load_model(rank, task, device, training_job.training, data, received)
    terms = load_correction(rank.folder, job.correction, model, shard_map) if job.correction else []
    dpsgd = None
    if job.privacy is not None:
        recall_verdicts(rank, task)
        at_once, store, base = settings.micro_batch_size, open_cache(rank, task), rank.resident.base.identity
        dpsgd = build_rank_dp_sgd(
            model, task, data, job.seed, parameters, at_once, people, tuning, store, base, job.max_slots
        )
    monitoring = monitor_job(rank, task, model, sample, min(size, plan.num_examples), size)
    with open_checkpointer(rank, model, plan.num_examples) as checkpointer, monitoring as monitor:
        start = checkpointer.restore() or Progress()
        progress = train(
            model,
            data,
            training_job,
            size,
            start=start,
            terms=terms,
            saving=checkpointer,
            observer=monitor,
            method=dpsgd,
            plan=plan,
            advice=monitor.advice,
        )
        rank.heartbeat.report(None)
        finished = progress.num_steps >= plan.num_steps
        if not finished and any_rank(rank.heartbeat.stop_mode == "save", device):
            checkpointer.save(progress)
            return
        if tuning is not None and dpsgd is not None:
            write_extras(rank.folder, tuning.finish(dpsgd))
        example_works = dpsgd.try_example() if dpsgd else None
        if progress.num_steps:
            write_trained(rank.folder.trained, shard_map, received)
        # Under DP-SGD, loss and throughput depend on which examples were sampled, so they are not reported.
        has_metrics = progress.num_seen and dpsgd is None
        commit_result(
            rank,
            JobResult(
                num_examples=plan.num_examples if progress.num_steps or tuning else 0,
                num_steps=progress.num_steps,
                planned_steps=plan.num_steps if dpsgd is None else parameters.steps,
                metrics={"loss": progress.loss_sum / progress.num_seen, **monitor.summary()} if has_metrics else {},
                example_works=example_works,
            ),
        )
        checkpointer.discard()


def _evaluate(rank: RankContext, task: TorchTask, device: torch.device) -> None:
    examples = task.test_data()
    if examples is None or load_sample_batch(task, examples, 1) is None:
        commit_result(rank, JobResult(num_examples=0, metrics={}))
        return
    received = open_received(rank)
    model, _ = load_model(rank, task, device, UNTRAINED, _choose_trial_data(rank, task, examples), received)
    try:
        with unpadded_evaluation(enabled=rank.local.job.unpadded):
            evaluation = evaluate(model, task, examples, rank.heartbeat.should_stop)
    except JobCancelled:
        return
    metrics = evaluation.metrics
    counts = metrics.encode(metrics.layout) if isinstance(metrics, CountedMetrics) else ""
    commit_result(rank, JobResult(num_examples=evaluation.num_examples, metrics=dict(metrics), counts=counts))


def _choose_trial_data(rank: RankContext, task: TorchTask, held_out: Data) -> Data:
    """Return the data on which the training loss is tried to split the model. It need not accept held-out batches."""
    layout, may_differ = rank.world.layout, task.metrics is not None or task.evaluation_loss is not None
    # Under DP-SGD, an evaluation must not fail because of a training record.
    if layout.tp * layout.pp == 1 or not may_differ or rank.local.job.unpadded:
        return held_out
    training = task.train_data()
    return held_out if load_sample_batch(task, training, 1) is None else training


def load_model(
    rank: RankContext,
    task: TorchTask,
    device: torch.device,
    training: LocalTraining,
    examples: Data,
    received: ModelFile | None,
) -> tuple[ShardedModel, ShardMap]:
    """Parallelise the task's model and load the received weights, apart from the frozen ones that the ranks hold."""
    resident = rank.resident
    if resident.model is not None:
        model, layout = resident.model.model, resident.model.layout
    else:
        model, layout = _build_model(rank, task, device, examples, received)
        if resident.round_key is not None:
            resident.model = ResidentModel(task, model, layout)
    if training is not UNTRAINED:
        job = rank.local.job
        if job.tuning is not None and select_private_training(job.tuning.terms.privacy).replaces_optimizer:
            task = replace(task, optimizer=None)
        model = add_optimizers(model, task, training, private=job.privacy is not None)
    return model, load_weights(model, layout, received, resident.base)


def _build_model(
    rank: RankContext, task: TorchTask, device: torch.device, examples: Data, received: ModelFile | None
) -> tuple[ShardedModel, Layout]:
    identity = run_on_rank_0(lambda: identify_base(received) if received else "", "reading the received model")
    rank.resident.base.select(identity)
    expected = run_on_rank_0(lambda: received.layout if received else None, "reading the received model")
    module = build_module(rank, task, expected)
    layout = module_to_layout(module)
    return parallelize(rank, task, device, module, examples), layout


def build_module(rank: RankContext, task: TorchTask, expected: Layout | None) -> nn.Module:
    """Build the task's model, without the values of its parameters if this rank holds only some of them."""
    parallel = rank.world.layout
    if parallel.shard or parallel.tp * parallel.pp > 1 or rank.resident.base.is_loaded:
        return build_on_meta(task, expected)
    return task.fresh()


def parallelize(
    rank: RankContext, task: TorchTask, device: torch.device, module: nn.Module, examples: Data
) -> ShardedModel:
    """Divide the model among the ranks, after trial passes on the first examples. Collective."""
    timeout = rank.local.job.settings.collective_timeout_seconds
    mesh = rank.resident.mesh = rank.resident.mesh or make_mesh(rank.world.layout, device.type, timeout)
    sample = load_sample_batch(task, examples, TRIAL_EXAMPLES)

    def find_tp(blocks: tuple[str, ...] | None) -> TensorParallelConfig:
        try:
            return find_tp_config(task, blocks, sample, mesh.axis("tp"))
        except Exception:
            if not rank.local.job.is_private or not isinstance(examples, Batches) or examples.is_stream:
                raise
        # One faulty record must not fail a private job, so the last examples get a trial too.
        backwards: Subset[object] = Subset(examples.examples, range(len(examples.examples))[::-1])  # type: ignore[arg-type]
        last = load_sample_batch(task, replace(examples, examples=backwards), TRIAL_EXAMPLES)
        return find_tp_config(task, blocks, last, mesh.axis("tp"))

    def plan_tp(blocks: tuple[str, ...] | None) -> TensorParallelConfig:
        return cached_tp_config(rank.local, mesh.layout.tp, module, partial(find_tp, blocks))

    settings, frozen = rank.local.job.settings, rank.resident.base.tensors
    return parallelize_model(task, mesh, settings, None, device, sample, model=module, plan_tp=plan_tp, frozen=frozen)


def commit_result(rank: RankContext, result: JobResult) -> None:
    """Write the result on rank 0. Collective."""
    run_on_rank_0(lambda: rank.folder.commit(result), "writing the result")


def cached_tp_config(
    local: LocalJob, tp: int, model: nn.Module, find: Callable[[], TensorParallelConfig]
) -> TensorParallelConfig:
    """Return rank 0's stored configuration for this task and unsharded model, or else ``find`` it. Collective."""
    path = SiteHome(local.base_folder).cluster / "probes" / f"tp-{_cache_key(local, tp, model)}.json"
    stored = run_on_rank_0(lambda: _read(path), f"reading {path}")
    config = stored or find()
    if stored is None:
        run_on_rank_0(lambda: _write(path, config), f"writing {path}")
    share = round(summarise_sharding(model, config.plan).share, 3)
    log_event(log, "tensor_parallel_planned", task=local.job.task, tp=tp, sharded_share=share, cached=bool(stored))
    return config


def _read(path: Path) -> TensorParallelConfig | None:
    try:
        plan, spread_output, dims = _STORED.validate_json(path.read_bytes())
    except (OSError, ValidationError):
        return None
    return TensorParallelConfig(plan, spread_output, dict(dims))


def _write(path: Path, config: TensorParallelConfig) -> None:
    private_folder(path.parent)
    write_private(path, _STORED.dump_json((config.plan, config.spread_output, list(config.dims.items()))).decode())


def _cache_key(local: LocalJob, tp: int, model: nn.Module) -> str:
    """Hash the inputs of a trial. The model's settings are included because they may come from files, not code."""
    job = local.job
    inputs = (
        (job.code_sha256, local.entry.model_dump_json(), job.training and job.training.parameters, tp, __version__),
        [getattr(sys.modules.get(name), "__version__", "") for name in ("torch", "transformers", "peft")],
        [(name, p.shape, p.dtype, p.requires_grad) for name, p in model.named_parameters(remove_duplicate=False)],
        [(name, type(module).__name__, _settings(module)) for name, module in model.named_modules()],
        _settings(getattr(model, "config", None)),
    )
    return hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]


def _settings(owner: object) -> list[tuple[str, object]]:
    return [item for item in getattr(owner, "__dict__", {}).items() if isinstance(item[1], int | float | str)]
