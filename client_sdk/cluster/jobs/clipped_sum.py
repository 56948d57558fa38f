"""A site's part in a step with shared noise, as run by each rank."""

from __future__ import annotations

from dataclasses import replace

from ....models.modelfile import ModelFile
from ...task import no_check
from ..collective_errors import run_on_rank_0
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..training.dpsgd import build_rank_dp_sgd
from .exact_results import write_sums
from .isolation import reload_task
from .train import (
    UNTRAINED,
    commit_result,
    load_model,
    open_cache,
    open_received,
    read_privacy,
    read_training_job,
    recall_verdicts,
)


def run_clipped_sum_job(rank: RankContext) -> None:
    """Write the clipped sums of one Poisson sample on rank 0, without noise. Collective."""
    (task, device), job, folder = reload_task(rank), read_training_job(rank), rank.folder
    data = replace(task.training_batches(job, device, private=True), check=no_check)
    people = task.find_units(data.examples)
    terms, tuning = read_privacy(rank, job, len(people or data.examples))
    model, _ = load_model(rank, task, device, UNTRAINED, data, open_received(rank))
    recall_verdicts(rank, task)
    size, max_slots = rank.local.job.settings.micro_batch_size, rank.local.job.max_slots
    store, base = open_cache(rank, task), rank.resident.base.identity
    method = build_rank_dp_sgd(model, task, data, job.seed, terms, size, people, tuning, store, base, max_slots)
    statistics_S = None
    if tuning is not None:
        statistics_S = tuning.sum_statistics(method)
    sums = method.sum_first_step()
    run_on_rank_0(
        lambda: write_sums(folder, ModelFile.open(folder.received).layout, sums, statistics_S), "writing the sums"
    )
    commit_result(rank, JobResult(num_examples=terms.num_examples, metrics={}, example_works=method.try_example()))
