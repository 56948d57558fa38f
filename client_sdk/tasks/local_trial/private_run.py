"""A study at one site, through the code of a real round, with small batches and the noise of the whole federation.

Dividing the batch size and the noise multiplier by the same factor keeps the noise in each step (Sander et al. 2023).
Shape suffixes: D trainable values, E extras.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from typing import Any, cast

import numpy as np

from ....algorithms.interface import ServerRound, Tensors
from ....algorithms.registry import algorithm_for
from ....algorithms.scaling.histograms import NUM_BINS
from ....algorithms.scaling.measuring_round import HISTOGRAMS, choose_scale
from ....algorithms.tuning.run_structure import select_debiasing, with_structure
from ....models.modelfile import Model
from ....models.site_state import SiteState
from ....plan import Plan
from ....privacy.events import PoissonSampledGaussian
from ...dpsgd.calibration import repeat_measurement
from ...task import DpSgdParameters, LocalResult, Task, TrainingJob, job_seed
from ...training.algorithm.runner import train_model
from ..torch_dp_sgd import TaskDpSgd
from ..torch_task import TorchTask
from ..torch_training import TaskTraining
from .limit import WorkLimit

RUN = "local trial"
_MEASURED_BATCHES = 4
_NO_NOISE = 0.01  # the noise multiplier; the mechanism needs a positive one


def make_job(plan: Plan, number: int) -> TrainingJob:
    """Return the job of a round. It has none of the server's seeds."""
    return TrainingJob(
        run=RUN,
        round=number,
        site=RUN,
        training=plan.training,
        seed=job_seed(0, number, RUN),
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        algorithm=plan.algorithm,
    )


@dataclass(frozen=True, slots=True)
class PrivateRun:
    """A task that trains on a sample as a larger site would.

    Attributes:
        task: The task with the sample as its training set.
        num_sampled: The privacy units in the sample.
        num_units: The size for which the steps and the noise are calibrated.
        batch_size: The most units in a step.
        noise_share: The factor by which averaging over the sites lowers the noise, or 0 for none.
    """

    task: TorchTask
    limit: WorkLimit
    num_sampled: int
    num_units: int
    batch_size: int
    noise_share: float

    def __getattr__(self, name: str) -> Any:
        return getattr(self.task, name)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """Return the site's real parameters, scaled to the sample."""
        terms = TaskDpSgd(self.task).calibrate(job, self.num_units)

        def shrink(size: float, most: int, noise_multiplier: float) -> tuple[float, float]:
            smaller = min(size, most, self.num_sampled)
            return smaller, self.noise_share * noise_multiplier * smaller / size or _NO_NOISE

        changes: dict[str, Any] = {}
        for name in (field.name for field in fields(terms)):
            if isinstance(event := getattr(terms, name), PoissonSampledGaussian):
                expected = event.sampling_probability * terms.num_examples
                size, noise = shrink(expected, _MEASURED_BATCHES * self.batch_size, event.noise_multiplier)
                changes[name] = replace(event, noise_multiplier=noise, sampling_probability=size / self.num_sampled)
        size, noise = shrink(terms.batch_size, self.batch_size, terms.noise_multiplier)
        return replace(terms, num_examples=self.num_sampled, batch_size=int(size), noise_multiplier=noise, **changes)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train for a round."""
        terms, job = repeat_measurement(self.private_terms(job), job)
        self.limit.check(sum(one.steps * one.sampling_probability for one in terms.events) * self.num_sampled)
        return TaskTraining(self.task).run(received, replace(job, report=lambda _: self.limit.check()), terms)

    def run(self, plan: Plan, model: Model) -> Iterator[Model]:
        """Yield the model after each round. The site also takes the server's part."""
        observed = self.private_terms(make_job(plan, 1)).observed_structure
        plan = with_structure(plan, select_debiasing(plan, observed))
        algorithm, rate = algorithm_for(plan.algorithm), plan.server_optimizer.learning_rate
        state: Tensors = {}
        own = SiteState()
        for number in range(1, plan.rounds + 1):
            job = replace(make_job(plan, number), state=own.fork())
            if algorithm is not None and state:
                job = replace(job, broadcast=algorithm.broadcast(state))
            result = train_model(cast("Task", self), model, job)
            update_D = result.model.trainable_D - model.trainable_D if result.update_D is None else result.update_D
            if algorithm is not None:
                round = ServerRound(
                    number=number,
                    received_D=model.trainable_D,
                    update_D=update_D,
                    extras=result.extras,
                    sites=(RUN,),
                    total_weight=1,
                    max_weight=1,
                    clipped=False,
                    training=plan.training,
                    notify=lambda _text: None,
                    layout=model.layout,
                    server_learning_rate=rate,
                    sites_choose_steps=plan.sites_choose_steps,
                )
                update_D, state = algorithm.update(state, round)
            trained = replace(result.model, trainable_D=np.asarray(model.trainable_D + rate * update_D, np.float32))
            if model.layout.needs_scale:
                histograms_E = result.extras[HISTOGRAMS][-model.layout.num_columns * NUM_BINS :]
                trained = trained.with_scale(choose_scale(model.scale, histograms_E)[0])
            model, own = trained, job.state.advance()
            yield model


def share_noise(plan: Plan, num_sites: int) -> float:
    """Return the noise in the mean of a round's updates, relative to that of one site."""
    return 1 / math.sqrt(max(1, min(num_sites, plan.cohort.count or num_sites)))
