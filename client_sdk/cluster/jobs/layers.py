"""A cluster's part in the choice between the whole network and its head, as run by each rank."""

from __future__ import annotations

from dataclasses import replace

from ...task import no_check
from ...tasks.torch_layers import inspect_model
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..training.dpsgd import RankRunner
from .isolation import reload_task
from .rehearsal import build_unloaded
from .train import commit_result, read_training_job


def run_layers_job(rank: RankContext) -> None:
    """Write the result of ``inspect_model`` on rank 0. Collective."""
    task, device = reload_task(rank)
    spec = rank.local.job
    job = replace(read_training_job(rank), privacy=spec.privacy)
    data = replace(task.training_batches(job, device, private=True), check=no_check)
    model, layout = build_unloaded(rank, task, device, data)
    report = inspect_model(task, RankRunner(model), layout, data, job, spec.num_sites)
    commit_result(rank, JobResult(num_examples=0, metrics={}, layers=report))
