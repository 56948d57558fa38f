"""Round executors that train foedus tasks in this process, without simulating time or failures."""

from __future__ import annotations

from collections.abc import Mapping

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
from .cohort import sample_cohort
from .step import ModelUpdater


class TaskExecutor:
    """Base executor that trains and evaluates one task per site. Subclasses add ``aggregate``."""

    def __init__(self, plan: Plan, tasks: Mapping[str, Task], model: Model, *, vectorised: bool = False) -> None:
        self.plan, self.tasks, self.model = plan, tasks, model
        self._vectorised = vectorised and any(hasattr(task, "train_data") for task in tasks.values())

    def get_site_models(self) -> Mapping[str, Model]:
        """Return the model that each site holds."""
        return dict.fromkeys(self.tasks, self.model)

    def train(self, number: int) -> dict[str, LocalResult]:
        """Train every site that holds a model."""
        return self._train_sites(self.get_site_models(), number)

    def evaluate(self, _number: int) -> dict[str, float]:
        """Evaluate each site's model on its own data, and combine the metrics as the server does."""
        plan, models = self.plan, self.get_site_models()
        results = [evaluate_task(self.tasks[site], models[site], plan.evaluation, plan.rounds) for site in models]
        reports = [(result.num_examples, result.metrics) for result in results]
        if names := plan.evaluation.pooled_metrics:  # masks cancel exactly, so only the encoding is simulated
            metrics = decode_metrics(np.sum([encode_metrics(*report, names) for report in reports], axis=0), names)
        else:
            metrics = aggregate_metrics(plan, reports)
        return clamp_metrics(metrics, plan.evaluation)

    def _train_sites(self, models: Mapping[str, Model], number: int) -> dict[str, LocalResult]:
        jobs = {
            site: TrainingJob(
                run=self.plan.name,
                round=number,
                site=site,
                training=self.plan.training,
                seed=job_seed(self.plan.seed, number, site),
                privacy=self.plan.example_privacy,
                rounds=self.plan.rounds,
            )
            for site in models
        }
        done = {}
        if self._vectorised:
            from .vectorised import train_vectorised  # imports torch, which array tasks do not need

            done = train_vectorised(self.tasks, models, jobs)
        return {
            site: validate_result(done.get(site) or train_model(self.tasks[site], models[site], job))
            for site, job in jobs.items()
        }


class SynchronousExecutor(TaskExecutor):
    """Executor with the server's cohort sampling, aggregation rules and optimizers."""

    def __init__(self, plan: Plan, tasks: Mapping[str, Task], model: Model, *, vectorised: bool = False) -> None:
        super().__init__(plan, tasks, model, vectorised=vectorised)
        optimizer = build_optimizer(plan.server_optimizer)
        self._updater = ModelUpdater(aggregator_for(plan.aggregator), optimizer, plan.aggregator.reference)

    def train(self, number: int) -> dict[str, LocalResult]:
        """Train the sampled cohort from the global model."""
        return self._train_sites(dict.fromkeys(sample_cohort(self.plan, self.tasks, number), self.model), number)

    def aggregate(self, _number: int, results: Mapping[str, LocalResult]) -> None:
        """Apply the aggregation rule and the server optimizer."""
        self.model = self._updater.step(self.model, results).model
