"""The comparison of a model with a constant predictor. Shape suffixes: S sites, C classes, B bins."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from ..core.counts.intervals import Interval, average_intervals
from .curves import to_midranks
from .performance import FN, FP, TN, TP, Performance
from .ranks import Floats

CHANCE = 0.5


@dataclass(frozen=True, slots=True)
class Skill:
    """A metric in which a constant predictor has a known value, and 1 is the best.

    Attributes:
        constant: The value of the best constant predictor.
        shuffled: The model's value if each site's labels were shuffled. It exceeds ``constant`` if the model can
            recognise the sites, and these differ in their case mix.
        fixed_mask: A segmentation's ``constant``, with the interval of its noise.
    """

    metric: str
    estimate: Interval
    constant: float
    shuffled: float = 0.0
    fixed_mask: Interval | None = None

    @property
    def baseline(self) -> float:
        """The value to beat. Where every site has its own classes, even a perfect model could not beat ``shuffled``."""
        return max(self.constant, min(self.shuffled, (1 + self.constant) / 2))

    @property
    def margin(self) -> float:
        """The gain over the baseline, in units of the interval's lower half. Above 1, the gain is significant."""
        doubt = self.fixed_mask.high - self.constant if self.fixed_mask else 0.0
        return (self.estimate.value - self.baseline) / math.hypot(self.estimate.value - self.estimate.low, doubt, 1e-9)

    def to_json(self) -> dict[str, Any]:
        """Return the value of "skill" in a round's performance."""
        found = {**self.estimate.to_json(), "metric": self.metric, "constant": self.constant, "baseline": self.baseline}
        return found | ({"fixed_mask": self.fixed_mask.to_json()} if self.fixed_mask else {})


def assess_skill(pooled: Performance, sites: Collection[Performance] = ()) -> Skill | None:
    """Return the first comparison that shows a gain, or else the first. ``sites`` are the parts of ``pooled``."""
    skills = list(_compare(pooled, sites))
    return min(skills, key=lambda one: one.margin <= 1, default=None)


def _compare(pooled: Performance, sites: Collection[Performance]) -> Iterator[Skill]:
    if pooled.layout.is_segmentation:
        if (dice := pooled.estimate("dice")) and (mask := pooled.estimate_fixed_mask()):
            yield Skill("dice", dice, float(mask.value), fixed_mask=mask)
        return
    metric, estimate = "auc", pooled.estimate("auc")
    if not pooled.layout.ranks and pooled.layout.kind == "multiclass":
        yield from _compare_recall(pooled, sites)
    elif not pooled.layout.ranks:
        metric, estimate = "balanced_accuracy", pooled.average(_balance(pooled, index) for index in pooled.indices)
    if estimate:
        shuffled = np.mean([_shuffle_auc(pooled, sites, index) for index in pooled.present])
        yield Skill(metric, estimate, CHANCE, float(shuffled))
    yield from _compare_accuracy(pooled, sites)


def _balance(pooled: Performance, index: int) -> Interval | None:
    """Return the balanced accuracy of a binary decision, which is also its AUC."""
    recall, specificity = (pooled.estimate_class(name, index) for name in ("recall", "specificity"))
    return recall and specificity and average_intervals([recall, specificity])


def _compare_recall(pooled: Performance, sites: Collection[Performance]) -> Iterator[Skill]:
    """Compare the mean recall of the classes that occur with that of a constant, which finds one of them."""
    if len(recalls := {i: one for i in pooled.indices if (one := pooled.estimate_class("recall", i))}) > 1:
        shuffled_C = _count_lucky(sites) / np.maximum(_count_true(pooled), 1)
        if estimate := pooled.average(recalls.values()):
            yield Skill("balanced_accuracy", estimate, 1 / len(recalls), float(shuffled_C[list(recalls)].mean()))


def _compare_accuracy(pooled: Performance, sites: Collection[Performance]) -> Iterator[Skill]:
    """Compare with the majority class. This serves where the noise hides the ROC curves of many small classes."""
    accuracy, count = pooled.estimate_accuracy(), _count_true(pooled).sum()
    if accuracy and count >= 1:
        yield Skill("accuracy", accuracy, pooled.estimate_majority(), float(_count_lucky(sites).sum() / count))


def _count_lucky(sites: Collection[Performance]) -> Floats:
    """Return each class's expected number of correct predictions if each site's labels were shuffled."""
    pairs = ((np.maximum(_count_true(site), 0), site.table_C4[:, [TP, FP]].sum(axis=1)) for site in sites)
    return np.asarray(sum(true_C * predicted_C / max(1.0, true_C.sum()) for true_C, predicted_C in pairs), float)


def _shuffle_auc(pooled: Performance, sites: Collection[Performance], index: int) -> float:
    """Return a class's expected AUC if each site's labels were shuffled: 0.5 plus the difference of the mean ranks."""
    totals_B = np.maximum(_count_scores(pooled, index), 0)
    cells_S4 = np.array([site.table_C4[index] for site in sites]).reshape(-1, 4)
    negatives_S = np.maximum(cells_S4[:, TN] + cells_S4[:, FP], 0)
    positives_S = np.maximum(cells_S4[:, TP] + cells_S4[:, FN], 0)
    if min(totals_B.sum(), negatives_S.sum(), positives_S.sum()) <= 0:
        return CHANCE
    sums_S = np.array([_count_scores(site, index) for site in sites]) @ (to_midranks(totals_B) - 0.5)
    ranks_S = np.clip(sums_S / np.maximum(negatives_S + positives_S, 1), -0.5, 0.5)
    return CHANCE + float(ranks_S @ (positives_S / positives_S.sum() - negatives_S / negatives_S.sum()))


def _count_scores(counts: Performance, index: int) -> Floats:
    if counts.layout.ranks:
        return np.asarray(counts.curves[index].counts_2B.sum(axis=0))
    return np.asarray(counts.table_C4[index, [TN, FP]] + counts.table_C4[index, [FN, TP]])


def _count_true(counts: Performance) -> Floats:
    return counts.table_C4[:, TP] + counts.table_C4[:, FN]
