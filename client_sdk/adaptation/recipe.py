"""The training recipe of fine-tuning and of training alone: a search over the learning rate, the pull and the length.

Shape suffix: N examples.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

import numpy as np

from ...core.parameters import current_parameters
from ...errors import ConfigError, InvalidUpdate
from ...metrics.ranks import Integers
from ...models.modelfile import Model
from ...plan import LocalTraining
from ..task import TrainingJob
from .scores import Learner, Scores, deal_groups

Progress = Callable[[float], None]  # receives the completed share of a piece of work

MIN_PEOPLE = 16  # to choose among the candidates
MIN_PEOPLE_ALONE = 8  # to tune a model that only serves the comparison
VALIDATION_SHARE = 0.25
MAX_SCORED_PEOPLE = 2000
NUM_GROUPS = 20
BATCH_SIZE = 32
FIRST_RATES = {"adam": 3e-3, "sgd": 0.1}
FIRST_EPOCHS = 4
MIN_STEPS = 60
MAX_STEPS = 3000
MAX_TRIALS = 12
FACTORS = {"rate": 4.0, "pull": 6.0, "epochs": 3.0}
MAX_MOVES = {"rate": MAX_TRIALS, "pull": 2, "epochs": 2}  # further moves mostly overfit a small validation set
MIN_GAIN = 0.002  # the relative fall of the loss for which the search moves on


@dataclass(frozen=True, eq=False)
class Split:
    """The indices of all training examples and of those to fit, and the groups for validation."""

    everything: Integers
    fitting: Integers
    validation: list[Integers]


@dataclass(frozen=True)
class Setting:
    """One trial. ``pull`` weights half the squared distance from the start against the *sum* of the losses."""

    rate: float
    pull: float
    epochs: float


@dataclass(frozen=True, eq=False)
class Fit:
    """A model with its validation scores. It was trained from ``start`` if it has a ``setting``."""

    model: Model
    scores: Scores
    start: Model | None = None
    setting: Setting | None = None


def split_people(person_N: Integers, seed: int) -> Split:
    """Set aside some people of the training set for validation; raise ConfigError if there are too few."""
    people = np.random.default_rng(seed).permutation(np.unique(person_N))
    if len(people) < MIN_PEOPLE_ALONE:
        raise ConfigError(
            f"the training set has {len(people)} people, but comparing models needs {MIN_PEOPLE_ALONE}",
            hint="use the federation's model at this site, or add records",
        )
    is_aside_N = np.isin(person_N, people[: min(math.ceil(VALIDATION_SHARE * len(people)), MAX_SCORED_PEOPLE)])
    fitting = np.flatnonzero(~is_aside_N)
    validation = deal_groups(person_N, np.flatnonzero(is_aside_N), NUM_GROUPS)
    return Split(np.arange(len(person_N)), fitting, validation)


def search(learner: Learner, start: Model, split: Split, seed: int, progress: Progress, limit: int = MAX_TRIALS) -> Fit:
    """Return the best fit from ``start``. Each setting in turn moves for as long as the validation loss falls."""
    best = Fit(start, learner.score(start, split.validation))
    losses: list[float] = []
    limit = min(limit, MAX_TRIALS)

    def attempt(setting: Setting) -> float:
        nonlocal best
        loss = math.inf
        model = _train(learner, start, split.fitting, setting, seed, lambda x: progress((len(losses) + x) / limit))
        if model is not None:
            scores = learner.score(model, split.validation)
            loss = scores.loss
            if loss < min(losses, default=math.inf):  # the untrained start is kept only if every trial diverges
                best = Fit(model, scores, start, setting)
        losses.append(loss)
        return loss

    per_epoch = len(split.fitting) / BATCH_SIZE
    steps = min(max(FIRST_EPOCHS * per_epoch, MIN_STEPS), MAX_STEPS / FACTORS["epochs"])
    current = Setting(FIRST_RATES[learner.optimizer], 1.0, steps / per_epoch)
    lowest = attempt(current)
    for name, factor in FACTORS.items():
        before = current
        for change in (1 / factor, factor):
            for _ in range(min(MAX_MOVES[name], limit - len(losses))):
                moved = replace(current, **{name: getattr(current, name) * change})
                loss = attempt(moved)
                if math.isfinite(lowest) and loss >= lowest - MIN_GAIN * abs(lowest):
                    break
                current = moved
                lowest = loss
            if current != before:
                break
    return best


def refit(learner: Learner, fit: Fit, examples: Integers, seed: int, progress: Progress) -> Model | None:
    """Repeat a fit on other training examples. Return None if it diverges."""
    if fit.start is None or fit.setting is None:
        return None
    return _train(learner, fit.start, examples, fit.setting, seed, progress)


def _train(
    learner: Learner, start: Model, examples: Integers, setting: Setting, seed: int, progress: Progress
) -> Model | None:
    """Return the trained model, or None if training diverged."""
    batch_size = BATCH_SIZE
    while len(examples) % batch_size == 1:  # BatchNorm rejects a last batch of one example
        batch_size += 1
    steps = min(math.ceil(setting.epochs * len(examples) / batch_size), MAX_STEPS)
    training = LocalTraining(
        steps=steps,
        batch_size=batch_size,
        optimizer=learner.optimizer,
        learning_rate=setting.rate,
        schedule="linear",
        proximal_mu=setting.pull / len(examples),
        parameters=current_parameters(),
    )
    job = TrainingJob(run="adaptation", round=1, site="", training=training, seed=seed, has_checked_split=True)
    try:
        return learner.train(start, examples, replace(job, report=lambda done: progress(min(done / steps, 1))))
    except InvalidUpdate:
        return None
