"""A model's exact results on some records, and the interface through which a task produces them.

People are dealt at random into groups. Intervals resample the groups, so a task's loss can run on whole batches.
Shape suffixes: N examples, G groups, P predictions, C classes, O outputs, R rows of Dice, S scans.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import pairwise
from typing import Any, Literal, Protocol

import numpy as np

from ...metrics.ranks import Booleans, Floats, Integers
from ...models.modelfile import Model
from ..task import TrainingJob
from ..tasks.pooled_metrics import IGNORED, PooledMetrics, _to_array
from .averaging import Network

Optimizer = Literal["sgd", "adam"]


@dataclass(frozen=True, eq=False)
class Classified:
    """A classifier's predictions. ``targets_PC`` is 1 for a true class, 0 for another and NaN if that is unknown."""

    logits_PO: Floats
    targets_PC: Floats
    group_P: Integers
    is_multilabel: bool

    @cached_property
    def probabilities_PC(self) -> Floats:  # noqa: N802
        """The probability of each class. A single output is the logit of the second of two classes."""
        logits_PC = self.logits_PO
        if self.is_multilabel:
            return np.exp(-np.logaddexp(0, -logits_PC))
        if logits_PC.shape[1] == 1:
            logits_PC = np.hstack([np.zeros_like(logits_PC), logits_PC])
        odds_PC = np.exp(logits_PC - logits_PC.max(axis=1, keepdims=True))
        return np.asarray(odds_PC / odds_PC.sum(axis=1, keepdims=True))

    @cached_property
    def predicted_PC(self) -> Booleans:  # noqa: N802
        """Whether each class is predicted."""
        if self.is_multilabel:
            return self.logits_PO > 0
        return np.asarray(self.probabilities_PC.argmax(axis=1)[:, None] == np.arange(self.targets_PC.shape[1]))

    def sum_log_loss(self) -> float:
        """Return the negative log likelihood of the targets."""
        likelihoods = self.probabilities_PC[self.targets_PC == 1]
        if self.is_multilabel:
            likelihoods = np.append(likelihoods, 1 - self.probabilities_PC[self.targets_PC == 0])
        return -float(np.log(likelihoods.clip(min=1e-12)).sum())


@dataclass(frozen=True, eq=False)
class Scores:
    """Each group's summed loss and number of examples, with the predictions or a segmentation's Dice.

    Attributes:
        dice_GR2: The sum of the scans' Dice, and their number. Row 0 is the mean over structures, and row 1 + c is
            class c.
    """

    loss_G: Floats
    size_G: Floats
    classified: Classified | None = None
    dice_GR2: Floats | None = None

    @property
    def loss(self) -> float:
        """The mean of the task's loss, or infinity if it is not a number."""
        return float(np.nan_to_num(self.loss_G.sum() / self.size_G.sum(), nan=np.inf, posinf=np.inf))


class ScoreCollector:
    """Builds ``Scores`` from batches."""

    def __init__(self, groups: Sequence[Integers]) -> None:
        self.loss_G = np.zeros(len(groups))
        self._size_G = np.array([len(group) for group in groups], float)
        self._rows: list[tuple[Floats, Floats, Integers]] = []
        self._dice_GR2: Floats | None = None
        self._is_multilabel = False

    def add(self, group: int, metrics: PooledMetrics, scores: Any, labels: Any) -> None:
        """Add the predictions of a batch, in any form that ``metrics`` accepts."""
        layout = metrics.layout
        predictions = metrics.reduce(scores, labels)  # also validates them
        if layout.is_segmentation:
            if self._dice_GR2 is None:
                self._dice_GR2 = np.zeros((len(self.loss_G), 1 + layout.num_classes, 2))
            dice_SR, rows = predictions.score_scans(layout), [0, *(1 + index for index in layout.indices)]
            self._dice_GR2[group, rows] += np.nansum([dice_SR, ~np.isnan(dice_SR)], axis=1).T
            return
        logits_PO, labels_PC = metrics._align(_to_array(scores), _to_array(labels))
        known_PC = ~np.isnan(labels_PC) & (labels_PC != IGNORED)
        if metrics.scores == "probabilities":
            clipped_PO = np.clip(logits_PO, 1e-12, 1 - 1e-12)
            logits_PO = np.log(clipped_PO)
            if layout.is_multilabel or logits_PO.shape[1] == 1:
                logits_PO -= np.log1p(-clipped_PO)
        true_PC = labels_PC > 0.5 if layout.is_multilabel else np.rint(labels_PC) == np.arange(layout.num_classes)
        kept_P = known_PC.any(axis=1)
        targets_PC = np.where(known_PC, true_PC, np.nan)[kept_P]
        self._rows.append((logits_PO[kept_P], targets_PC, np.full(len(targets_PC), group)))
        self._is_multilabel = layout.is_multilabel

    def finish(self) -> Scores:
        """Return the scores of all batches."""
        if not self._rows:
            return Scores(self.loss_G, self._size_G, None, self._dice_GR2)
        logits_PO, targets_PC, group_P = map(np.concatenate, zip(*self._rows, strict=True))
        return Scores(self.loss_G, self._size_G, Classified(logits_PO, targets_PC, group_P, self._is_multilabel))


class Learner(Protocol):
    """A task that trains on, and scores, chosen examples. ``optimizer`` is one that its training loop supports."""

    optimizer: Optimizer

    def list_people(self, *, held_out: bool) -> Integers:
        """Return a number for each example's person. The copies of a record have the same number."""
        ...

    def build_initial(self, seed: int) -> Model:
        """Return the model from which the task starts without a federation."""
        ...

    def open_network(self, model: Model) -> Network | None:
        """Return the model's network, if a regression can refit it."""
        ...

    def lacks_labels(self, model: Model) -> bool:
        """Return whether the model has an output on which the loss of no training example depends."""
        ...

    def train(self, start: Model, examples: Integers, job: TrainingJob) -> Model:
        """Train on the training examples with these indices."""
        ...

    def score(self, model: Model, groups: Sequence[Integers], *, held_out: bool = False) -> Scores:
        """Score groups of training or held-out examples."""
        ...


def deal_groups(
    person_N: Integers, examples: Integers, max_groups: int, max_people: int | None = None, *, min_people: int = 2
) -> list[Integers]:
    """Deal the people of ``examples`` into groups. The default is two or more, as some models fail on one example."""
    people, numbers = np.unique(person_N[examples], return_inverse=True)
    places = np.random.default_rng(0).permutation(len(people))[numbers]
    num_groups = max(1, min(max_groups, len(people) // min_people))
    is_kept = places < (max_people or len(people))
    return [examples[is_kept & (places % num_groups == group)] for group in range(num_groups)]


def pack_groups(groups: Sequence[Integers], batch_size: int) -> list[slice]:
    """Return the runs of two or more groups that together fill about one batch."""
    starts = [0]
    size = 0
    for index, group in enumerate(groups):
        if size + len(group) > batch_size:
            starts.append(index)
            size = 0
        size += len(group)
    return [slice(start, end) for start, end in pairwise([*starts, len(groups)]) if end - start > 1]


def divide_loss(groups: Sequence[Integers], sum_losses: Callable[[Integers], float]) -> Floats:
    """Divide a loss that compares the examples of a batch, such as Cox's, among its groups by the jackknife."""
    examples = np.concatenate(groups)
    total = sum_losses(examples)
    size_G = np.array([len(group) for group in groups])
    parts_G = total - np.nan_to_num([sum_losses(examples[~np.isin(examples, group)]) for group in groups])
    return np.asarray(parts_G + (total - parts_G.sum()) * size_G / len(examples))
