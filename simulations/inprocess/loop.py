"""Rounds in which nothing takes time and nobody fails: the choices and steps of a real run, without its records.

Several times faster than under a virtual clock, and to the same models.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from ...aggregators.registry import aggregator_for
from ...client_sdk.rounds.evaluation import evaluate_task
from ...client_sdk.rounds.validation import validate_result
from ...client_sdk.task import LocalResult, Task, TrainingJob, job_seed, train_model
from ...modelfile import Model
from ...plan import Plan
from ...privacy.evaluation import clamp_metrics, decode_metrics, encode_metrics
from ...server.optimizers import build_optimizer
from ...server.rounds.sampling import aggregate_metrics
from ..history import History, Round
from .cohort import sample_cohort
from .gossip import RoundModels, Training, gossip_rounds
from .step import ModelUpdater


def can_run_untimed(plan: Plan) -> bool:
    """Whether rounds follow from each other alone, and the server needs no records for them."""
    merged_by_rule = plan.gossip is not None and plan.gossip.topology == "leader"
    return not (plan.coordinator == "asynchronous" or plan.protection != "none" or plan.site_privacy or merged_by_rule)


def run_untimed(plan: Plan, tasks: Mapping[str, Task], *, vectorised: bool = False) -> History:
    """Do the rounds of a plan, until the last or the target.

    Raises:
        ConfigError: there are fewer sites than a round needs, or the plan cannot be done by gossip.
        FoedusError: a round has made no model.
    """
    train = _training(plan, tasks, vectorised)
    rounds: list[Round] = []
    initial = next(iter(tasks.values())).initial(plan.seed)
    for models in (gossip_rounds if plan.gossip else _server_rounds)(plan, initial, tuple(tasks), train):
        number = len(rounds) + 1
        due = plan.evaluation.due(number, plan.rounds)
        metrics = _evaluated(plan, tasks, models.own) if due else {}
        rounds.append(Round(number=number, metrics=metrics))
        value = metrics.get(plan.evaluation.metric)
        if value is not None and plan.evaluation.reached(value):
            break
    return History(rounds=tuple(rounds), model=models.common)


def _training(plan: Plan, tasks: Mapping[str, Task], vectorised: bool) -> Training:
    vectorised = vectorised and any(hasattr(task, "train_data") for task in tasks.values())
    if vectorised:
        from .vectorised import train_vectorised  # needs torch, which tasks of arrays do without

    def train(models: Mapping[str, Model], number: int) -> dict[str, LocalResult]:
        jobs = {
            site: TrainingJob(
                run=plan.name,
                round=number,
                site=site,
                training=plan.training,
                seed=job_seed(plan.seed, number, site),
                privacy=plan.example_privacy,
                rounds=plan.rounds,
            )
            for site in models
        }
        done = train_vectorised(tasks, models, jobs) if vectorised else {}
        return {
            site: validate_result(done.get(site) or train_model(tasks[site], models[site], jobs[site])) for site in jobs
        }

    return train


def _server_rounds(plan: Plan, model: Model, sites: Sequence[str], train: Training) -> Iterator[RoundModels]:
    steps = ModelUpdater(
        aggregator_for(plan.aggregator), build_optimizer(plan.server_optimizer), plan.aggregator.reference
    )
    for number in range(1, plan.rounds + 1):
        model = steps.step(model, train(dict.fromkeys(sample_cohort(plan, sites, number), model), number)).model
        yield RoundModels(model, dict.fromkeys(sites, model))


def _evaluated(plan: Plan, tasks: Mapping[str, Task], models: Mapping[str, Model]) -> dict[str, float]:
    measured = [evaluate_task(tasks[site], model, plan.evaluation, plan.rounds) for site, model in models.items()]
    answers = [(one.num_examples, one.metrics) for one in measured]
    if names := plan.evaluation.pooled_metrics:  # masks cancel exactly, so only the encoding is simulated
        metrics = decode_metrics(np.sum([encode_metrics(*answer, names) for answer in answers], axis=0), names)
    else:
        metrics = aggregate_metrics(plan, answers)
    return clamp_metrics(metrics, plan.evaluation)
