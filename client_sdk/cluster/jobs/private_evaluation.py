"""Private evaluation and its rehearsal, as run by each rank."""

from __future__ import annotations

import logging
from contextlib import suppress

from ....core.logs import log_event
from ...data.people.evaluation import regroup
from ...tasks.torch_evaluation import Evaluator
from ...tasks.torch_task import TorchTask
from ...training.loading import CPU, Batches
from ..collective_errors import JobCancelled, run_on_rank_0
from ..elastic.job_folder import JobResult
from ..elastic.rank import RankContext
from ..training.private_evaluation import evaluate_examples, try_evaluation
from .exact_results import write_metrics
from .isolation import reload_task
from .rehearsal import build_unloaded
from .site_task import load_sample_batch
from .train import TRIAL_EXAMPLES, UNTRAINED, commit_result, load_model, open_received

log = logging.getLogger(__name__)


def run_private_evaluation_job(rank: RankContext) -> None:
    """Write the metrics of each held-out privacy unit on rank 0, unless the job is cancelled. Collective."""
    task, device = reload_task(rank)
    data, units = task.open_held_out_units(device)
    results = []
    if units:
        model, _ = load_model(rank, task, device, UNTRAINED, _choose_trial_data(task, data), open_received(rank))
        try:
            results = evaluate_examples(model, Evaluator.for_task(task), data, rank.heartbeat.should_stop)
        except JobCancelled:
            return
    run_on_rank_0(lambda: write_metrics(rank.folder, regroup(results, units)), "writing the metrics")
    commit_result(rank, JobResult(num_examples=len(units), metrics={}))


def run_evaluation_rehearsal_job(rank: RankContext) -> None:
    """Try a synthetic example, and write ``example_works``: None without a held-out set. Collective."""
    task, device = reload_task(rank)
    data, units = task.open_held_out_units(device)
    works = None
    errors: list[Exception] = []
    if units:
        model, _ = build_unloaded(rank, task, device, _choose_trial_data(task, data))
        works = try_evaluation(model, Evaluator.for_task(task), data, lambda _event, error: errors.append(error))
    if works is False:
        reason = "the ranks cannot evaluate a synthetic example, so the site's worker loads the whole model"
        hint = "compute the metrics from calls of the model, without reading its weights"
        error = next(reversed(errors), None)
        log_event(log, "private_evaluation_in_worker", logging.WARNING, error, reason=reason, hint=hint)
    commit_result(rank, JobResult(num_examples=0, metrics={}, example_works=works))


def _choose_trial_data(task: TorchTask, held_out: Batches) -> Batches:
    """Return the data on which the model is split as in training, so that no held-out record can make that fail."""
    with suppress(Exception):  # a site that only validates models need not have a training set
        training = task.batches(task.train_data(), TRIAL_EXAMPLES, CPU)
        if load_sample_batch(task, training, TRIAL_EXAMPLES) is not None:
            return training
    return held_out
