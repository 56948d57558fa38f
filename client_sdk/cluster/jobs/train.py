"""What a rank does of a job, from its ``job.json`` to the result."""

from __future__ import annotations

from typing import Any

import torch

from ....errors import ConfigError
from ....modelfile import ModelFile
from ....plan import LocalTraining
from ...dpsgd.calibration import calibrate_dp_sgd
from ...task import TrainingJob
from ...tasks.torch_task import TorchTask, require_sized
from ...training.checkpoint import Progress
from ...training.schedule import planned_steps
from ...training.trainer import Batches
from ..collective_errors import JobCancelled, run_on_rank_0
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..mesh import make_mesh
from ..model.micro_batches import micro_batch_size
from ..parallel.build import parallelize_model
from ..parallel.sharded import ShardedModel
from ..state.model_io import load_into_shards, write_trained
from ..state.shard_map import ShardMap, build_shard_map
from ..training.dpsgd import ClusterDPSGD
from ..training.evaluation import evaluate
from ..training.step import any_rank, copy_anchors
from ..training.trainer import train
from .monitoring import monitor_job
from .resume import open_checkpointer
from .site_task import load_rank_task, load_sample_batch

UNTRAINED = LocalTraining(steps=1)


def train_or_evaluate(rank: RankContext) -> None:
    """Train or evaluate, together with the other ranks; rank 0 leaves the result in the job's folder.

    Ranks that were asked to save and go leave no result, nor do those whose evaluation was called off.

    Raises:
        FoedusError: on every rank: the task, its data or the received model are of no use, or training went astray.
    """
    task, device = load_rank_task(rank)
    if rank.local.job.kind == "train":
        _train(rank, task, device)
    else:
        _evaluate(rank, task, device)


def _train(rank: RankContext, task: TorchTask, device: torch.device) -> None:
    job, settings = rank.local.job, rank.local.job.settings
    if job.training is None:
        raise ConfigError("job.json asks for training, but does not say how")
    examples = require_sized(task.train_data(), task.name)
    if not len(examples):
        _commit(rank, JobResult(num_examples=0, metrics={}))
        return
    size = micro_batch_size(settings, job.layout, job.training.batch_size)
    data = Batches(examples, job.training.batch_size, task.collate, device)
    sample = load_sample_batch(task, examples, size)
    received = ModelFile.open(rank.folder.received) if rank.env.rank == 0 else None
    model, holdings = _installed(rank, task, device, job.training, sample, received)
    kept = copy_anchors(model, job.training)
    private = None
    if job.privacy is not None:
        terms = calibrate_dp_sgd(job.privacy, job.training, len(examples), rounds=1)
        private = ClusterDPSGD(model, task, data, job.seed, terms, size)
    watching = monitor_job(job, rank.env.rank, task, model, sample, min(size, len(examples)), size)
    with open_checkpointer(rank, model, len(examples)) as resume, watching as watch:
        start = resume.restore() or Progress()
        asked = TrainingJob(
            run=job.run,
            round=job.round,
            site=job.site,
            training=job.training,
            seed=job.seed,
            report=rank.heartbeat.report,
            should_stop=rank.heartbeat.should_stop,
        )
        progress = train(
            model, data, asked, size, start=start, anchors=kept, saving=resume, observer=watch, method=private
        )
        rank.heartbeat.report(None)
        whole = progress.num_steps >= planned_steps(job.training, len(examples))
        if not whole and any_rank(rank.heartbeat.stop_mode == "save", device):
            resume.save(progress)
            return
        if progress.num_steps:
            write_trained(rank.folder.trained, holdings, received)
        # Under DP-SGD neither the loss nor a rate is told, which hang on who was drawn.
        tells = progress.num_seen and private is None
        _commit(
            rank,
            JobResult(
                num_examples=len(examples) if progress.num_steps else 0,
                num_steps=progress.num_steps,
                metrics={"loss": progress.loss_sum / progress.num_seen, **watch.summary()} if tells else {},
            ),
        )
        resume.discard()


def _evaluate(rank: RankContext, task: TorchTask, device: torch.device) -> None:
    examples = task.test_data()
    if examples is None or not len(require_sized(examples, task.name)):
        _commit(rank, JobResult(num_examples=0, metrics={}))
        return
    received = ModelFile.open(rank.folder.received) if rank.env.rank == 0 else None
    sample = load_sample_batch(task, examples, task.evaluation_batch_size)
    model, _ = _installed(rank, task, device, UNTRAINED, sample, received)
    try:
        measured = evaluate(model, task, examples, rank.heartbeat.should_stop)
    except JobCancelled:
        return
    _commit(rank, JobResult(num_examples=measured.num_examples, metrics=dict(measured.metrics)))


def _installed(
    rank: RankContext,
    task: TorchTask,
    device: torch.device,
    training: LocalTraining,
    sample: Any,
    received: ModelFile | None,
) -> tuple[ShardedModel, ShardMap]:
    """The task's model over the ranks, with the values received."""
    mesh = make_mesh(rank.generation.layout, device.type)
    model = parallelize_model(task, mesh, rank.local.job.settings, training, device, sample)
    holdings = build_shard_map(model.parts, task.layout(), model.aliases)
    load_into_shards(holdings, received)
    return model, holdings


def _commit(rank: RankContext, result: JobResult) -> None:
    run_on_rank_0(lambda: rank.folder.commit(result), "writing the result")
