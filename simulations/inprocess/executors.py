"""Round executors that train foedus tasks in this process, without simulating time or failures."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from ...aggregators.registry import aggregator_for
from ...algorithms.interface import Tensors
from ...client_sdk.data.held_out.overlap import SplitHistory
from ...client_sdk.task import JobOrigin, LocalResult, Measurement, Task, TrainingJob
from ...client_sdk.trainer.evaluation import evaluate_task
from ...client_sdk.trainer.validation import validate_result
from ...client_sdk.training.algorithm.runner import train_model
from ...core.parameters import use_parameters
from ...metrics.layout import Counts
from ...models.modelfile import Model
from ...models.site_state import NoSiteState, SiteState
from ...plan import AGREEMENT, Evaluation, Plan
from ...privacy.evaluation import encode_metrics
from ...server.model_update.optimizers import build_optimizer
from ...server.monitoring.notice_sources.private_metrics import warn_of_omitted
from ...server.monitoring.notice_sources.sites import check_exclusions, warn_of_overlap
from ...server.monitoring.notice_sources.weights import check_weights, count_recent_rounds, relate_weights
from ...server.rounds.divergence import LOSS_DIVERGED, Readings, find_divergence
from ...server.rounds.model_selection import Attendance, Selection, follow_losses, update_selection
from ...server.rounds.pausing import describe_pause, find_cause
from ...server.rounds.pooling.answers import choose_sum_layout, combine_unmasked, decode_sum, read_noisy
from ...server.rounds.pooling.outcome import EvaluationOutcome
from ...server.rounds.pooling.private import Answer
from ...server.rounds.stopping import has_ended
from ...server.storage.records import Notice
from ..ledger import SimulatedLedger
from .cohort import make_job, sample_cohort
from .links import Links
from .step import ModelUpdater


def evaluate_site(
    plan: Plan,
    task: Task,
    model: Model,
    site: str,
    number: int,
    state: SiteState,
    history: SplitHistory | None,
    default: Evaluation | None = None,
) -> Measurement:
    """Evaluate a model after a round, as the plan states, or with ``default`` privacy."""
    return evaluate_task(
        task,
        model,
        default or plan.evaluation,
        plan.rounds,
        parameters=plan.training.parameters,
        algorithm=plan.algorithm,
        state=state,
        dp_sgd=plan.example_privacy is not None,
        history=history,
        origin=JobOrigin(plan.name, number, site),
        is_default=default is not None,
        is_final=number >= plan.rounds,
    )


def _sum_answers(plan: Plan, number: int, answers: list[Answer]) -> EvaluationOutcome:
    """Return the outcome of masked metrics. Masks cancel exactly, so only the encoding is simulated."""
    layout, lacking = choose_sum_layout(plan, answers)
    has_counts, sum_K = layout is not None and not lacking, np.zeros(1, np.int64)
    for one in answers:
        counts = Counts.from_text(one.counts) if has_counts else None
        sum_K = sum_K + encode_metrics(one.num_examples, one.metrics, plan.evaluation.pooled_metrics, counts)
    return decode_sum(plan, number, sum_K, answers, has_counts=has_counts)


class TaskExecutor:
    """Base executor that trains and evaluates one task per site. Subclasses add ``aggregate``.

    Attributes:
        notices: The notices about evaluation metrics and those of the algorithm, by code.
        ledgers: Each site's privacy ledger.
        states: Each site's state as of its last counted update.
        traffic: The cumulative bytes uploaded and downloaded after each round. Gossip is not counted.
        site_metrics: Each site's evaluation metrics by round, unless they are masked.
        pooled: ``Round.pooled`` by round.
    """

    def __init__(self, plan: Plan, tasks: Mapping[str, Task], model: Model, *, vectorised: bool = False) -> None:
        self.plan, self.tasks, self.model = plan, tasks, model
        self.notices: dict[str, Notice] = {}
        self.ledgers = {site: SimulatedLedger(task) for site, task in tasks.items()}
        self.states = {site: NoSiteState() if plan.gossip else SiteState() for site in tasks}
        self.site_metrics: dict[int, dict[str, Mapping[str, float]]] = {}
        self.pooled: dict[int, Mapping[str, Any] | None] = {}
        self.traffic: dict[int, tuple[int, int]] = {}
        self._num_sent: Counter[str] = Counter()
        self._num_excluded: Counter[str] = Counter()
        self._weights: list[tuple[int, str, float | None]] = []
        self._selection = Selection()
        self._readings: defaultdict[int, Readings] = defaultdict(dict)
        self._splits = {site: SplitHistory() for site in tasks}
        self._staged: dict[str, SiteState] = {}
        self._broadcast: Tensors = {}
        self._vectorised = vectorised and any(hasattr(task, "train_data") for task in tasks.values())

    def get_site_models(self) -> Mapping[str, Model]:
        """Return the model that each site holds."""
        return dict.fromkeys(self.tasks, self.model)

    def train(self, number: int) -> dict[str, LocalResult]:
        """Train every site that holds a model."""
        return self._train_sites(self.get_site_models(), number)

    def evaluate(self, number: int) -> dict[str, float]:
        """Evaluate each site's model on its own data, and combine and judge the metrics as the server does."""
        outcome, answers = self._evaluate_sites(number)
        attendance = Attendance(frozenset(self.tasks), frozenset(self.get_site_models()))
        is_last = has_ended(self.plan, number, self._selection)
        step = update_selection(self.plan, self._selection, outcome.score, attendance, is_last=is_last)
        step = follow_losses(self.plan, step, outcome, answers)
        self._selection = step.selection
        self._record(step.notices, number)
        return outcome.metrics

    def ends_after(self, number: int) -> bool:
        """Return whether a server would end or pause the run after this round, and record a pause."""
        if has_ended(self.plan, number, self._selection):
            return True
        if cause := find_cause(self.plan, self.notices.values()):
            self._record([describe_pause(cause, number)], number)
        return cause is not None

    def list_notices(self) -> Iterator[Notice]:
        """Yield the notices of a finished run."""
        yield from self.notices.values()
        yield from check_exclusions(self._num_sent, self._num_excluded)
        if self._weights:
            window = count_recent_rounds(self.plan.aggregator)
            yield from check_weights(relate_weights(self._weights), last=self._weights[-1][0], window=window)

    def _evaluate_sites(self, number: int) -> tuple[EvaluationOutcome, list[Answer]]:
        plan, models = self.plan, self.get_site_models()
        for site in models:
            self.ledgers[site].charge_evaluation(plan.evaluation, plan.rounds)
        results = self._run_evaluations(models, number)
        for site, result in results.items():
            self.ledgers[site].num_examples[number] = result.num_examples
            if plan.leaves_metric_noise_open:
                self.ledgers[site].keep_model(number, models[site], self.states[site])
        return self._combine(number, results)

    def _combine(self, number: int, results: Mapping[str, Measurement]) -> tuple[EvaluationOutcome, list[Answer]]:
        plan = self.plan
        answers = [Answer(site, r.num_examples, r.metrics, r.counts, r.privacy_json) for site, r in results.items()]
        omissions = (one for site, result in results.items() for one in warn_of_omitted(site, result.omitted))
        self._record({one.code: one for one in reversed([*omissions])}.values(), number)
        if overlapping := [site for site, result in results.items() if result.overlaps]:
            self._record(warn_of_overlap(plan, overlapping[0]), number)
        if plan.evaluation.is_pooled:
            outcome = _sum_answers(plan, number, answers)
        else:
            outcome = combine_unmasked(plan, number, answers)
            self.site_metrics[number] = {one.site: one.metrics for one in answers if one.metrics}
        self.pooled[number] = outcome.pooled
        self._record(outcome.notices, number)
        if plan.example_privacy is not None and LOSS_DIVERGED not in self.notices:
            self._readings[number] = read_noisy(plan, outcome.metrics, outcome.pooled, answers)
            if notice := find_divergence(plan, number, self._readings.__getitem__):
                self._record([notice], number)
        return outcome, answers

    def _run_evaluations(self, models: Mapping[str, Model], number: int) -> dict[str, Measurement]:
        return {
            site: evaluate_site(self.plan, self.tasks[site], model, site, number, self.states[site], self._splits[site])
            for site, model in models.items()
        }

    def _record(self, notices: Iterable[Notice], number: int) -> None:
        for notice in notices:
            first = self.notices.get(notice.code, replace(notice, round=number))
            self.notices[notice.code] = replace(first, num_rounds=first.num_rounds + 1)

    def _train_sites(self, models: Mapping[str, Model], number: int) -> dict[str, LocalResult]:
        self._staged = {site: self.states[site].fork() for site in models}
        jobs = {
            site: replace(make_job(self.plan, number, site), state=self._staged[site], broadcast=self._broadcast)
            for site in models
        }
        for site, job in jobs.items():
            self.ledgers[site].charge_training(job)
        return self._run_jobs(models, jobs)

    def _run_jobs(self, models: Mapping[str, Model], jobs: Mapping[str, TrainingJob]) -> dict[str, LocalResult]:
        done = {}
        if self._vectorised:
            from .vectorised import train_vectorised  # imports torch, which array tasks do not need

            with use_parameters(self.plan.training.parameters):
                done = train_vectorised(self.tasks, models, jobs)
        keep = [self.plan.evaluation.metric]
        return {
            site: validate_result(done.get(site) or train_model(self.tasks[site], models[site], job), keep)
            for site, job in jobs.items()
        }


class SynchronousExecutor(TaskExecutor):
    """Executor with the server's cohort sampling, aggregation rules and optimizers."""

    def __init__(self, plan: Plan, tasks: Mapping[str, Task], model: Model, *, vectorised: bool = False) -> None:
        super().__init__(plan, tasks, model, vectorised=vectorised)
        optimizer = build_optimizer(plan.server_optimizer)
        self._links, aggregator = Links(plan, model.layout), aggregator_for(plan.aggregator)
        self._updater = ModelUpdater(aggregator, optimizer, plan.aggregator.reference, plan, self._links)

    def train(self, number: int) -> dict[str, LocalResult]:
        """Train the sampled cohort from the global model."""
        cohort = sample_cohort(self.plan, self.tasks, number)
        for site in cohort:
            self._links.download(site, sum(vector.nbytes for vector in self._broadcast.values()))
        return self._train_sites(dict.fromkeys(cohort, self.model), number)

    def evaluate(self, number: int) -> dict[str, float]:
        """Evaluate the global model at every site."""
        for site in self.tasks:
            self._links.download(site)
        self.traffic[number] = self._links.upload_bytes, self._links.download_bytes
        return super().evaluate(number)

    def aggregate(self, number: int, results: Mapping[str, LocalResult]) -> None:
        """Apply the aggregation rule and the server optimizer, and advance the counted sites' state."""
        trend = self._selection.convergence.get_trend(number)
        step = self._updater.step(self.model, results, states=self._staged, trend=trend)
        self.traffic[number] = self._links.upload_bytes, self._links.download_bytes
        self.model, self._broadcast = step.model, self._updater.broadcast
        self._record(step.notices, number)
        if self.plan.aggregator.name == AGREEMENT:
            self._weights += [(number, site, weight) for site, weight in step.weights.items()]
        self._num_sent.update(results.keys())
        self._num_excluded.update(site for site in step.excluded if results[site].num_examples)
        self.states |= {site: state.advance() for site, state in self._staged.items() if site not in step.excluded}
