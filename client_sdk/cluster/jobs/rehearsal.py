"""The rehearsal of DP-SGD, as run by each rank."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial

import torch

from ....errors import ConfigError
from ....models.layout import Layout
from ...data.people.identifiers import People
from ...dpsgd.batching.physical_batch import BatchSearch
from ...dpsgd.checks.doubts import collect_doubts
from ...dpsgd.checks.probe import randomize
from ...dpsgd.checks.validation import infer_example_losses
from ...dpsgd.rehearsal import rehearse
from ...dpsgd.tuning.observation import observe_structure
from ...task import DpSgdParameters, TrainingJob, no_check
from ...tasks.torch_rehearsal import take_step
from ...tasks.torch_task import TorchTask
from ...tasks.typical import keep_typical
from ...training.conversion import module_to_layout
from ...training.loading import Batches
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..model.meta_init import build_on_meta
from ..parallel.dp_tuning import ShardedCentredLayer
from ..parallel.sharded import ShardedModel
from ..torch_versions import warn_of_untested_version
from ..training.dpsgd import RankRunner, build_rank_dp_sgd
from .isolation import reload_task
from .train import build_module, commit_result, parallelize


def run_rehearsal_job(rank: RankContext) -> None:
    """Take a step on synthetic values, and write the result: one step, or none if no values suit. Collective."""
    (task, device), spec = reload_task(rank), rank.local.job
    if spec.training is None or spec.privacy is None:
        raise ConfigError("job.json describes a rehearsal but has no settings for DP-SGD")
    job = TrainingJob(run=spec.run, round=1, site=spec.site, training=spec.training, seed=0, privacy=spec.privacy)
    data = replace(task.training_batches(job, device, private=True), check=no_check)
    model, layout = build_unloaded(rank, task, device, data)
    runner, losses = RankRunner(model), task.private_losses
    typical = keep_typical(data)
    observe = cache(partial(observe_structure, runner, losses, typical, job, layout, task.head, ShardedCentredLayer))
    batched = infer_example_losses(task.private_losses, partial(build_on_meta, task))
    local_ranks = rank.world.local_ranks
    search = BatchSearch(
        runner, batched, data, job, spec.settings.micro_batch_size, task.encoder_cache_bytes, local_ranks
    )

    def step(synthetic: Batches, terms: DpSgdParameters, people: People | None) -> Iterator[None]:
        size = search.size or search.at_once
        observed = layout.with_structure(observe())  # before DP-SGD adds its hooks
        method = build_rank_dp_sgd(model, task, synthetic, job.seed, terms, size, people, max_slots=spec.max_slots)
        return take_step(method, observed, job)

    replicas = model.mesh.layout.dp
    with collect_doubts() as doubts:
        warn_of_untested_version(model.mesh.layout)
        has_stepped = rehearse(runner, losses, typical, job, task.privacy_unit, step, replicas, search)
    result = JobResult(
        num_examples=0,
        num_steps=int(has_stepped),
        metrics={},
        batch_size=search.size,
        doubts=tuple(doubts),
        structure=observe(),
    )
    commit_result(rank, result)


def build_unloaded(
    rank: RankContext, task: TorchTask, device: torch.device, data: Batches
) -> tuple[ShardedModel, Layout]:
    """Parallelise the model without reading a model file. Parameters that are built without values get random ones."""
    rank.resident.base.select("")  # two bases may not fit
    module = build_module(rank, task, None)
    layout, lacks_values = module_to_layout(module), any(parameter.is_meta for parameter in module.parameters())
    model = parallelize(rank, task, device, module, data)
    if lacks_values:
        with torch.no_grad():
            randomize({name: one for name, one in module.named_parameters() if one.is_floating_point()}, device)
    return model, layout
