"""Detection of a diverging loss from differentially private evaluations. These functions are pure.

Shape suffix: N sites.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice
from typing import Any

from ...core.notice import Notice
from ...plan import EvaluationPrivacy, Plan
from ...planning.byzantine import count_byzantine
from ...privacy.evaluation import calibrate, compute_total_noise
from ..monitoring.notice_sources.metrics import Report

LOSS_DIVERGED = "loss_diverged"  # the code of the notice
GROWTH = 2.0  # a loss has diverged above this multiple of its first value
SIGNIFICANT = 3.0  # standard errors
OMITTED_SCORE = 4.0  # the standard errors that a site's omission of its loss counts for
NUM_RECENT = 2  # the evaluations in a row that must show it
FEW_EVALUATIONS = 5  # with so few, waiting for a second one would spend half of the budget or more
MAX_SEARCHED = 8  # of the latest rounds with an evaluation, since an asynchronous run's may still be open
_ALL_SITES = ""  # stands for the sites of a masked sum


@dataclass(frozen=True, slots=True)
class Reading:
    """A noisy mean, and the standard deviation of its noise.

    ``bound`` is its upper clipping bound under ``evaluation.favour_last``, where noise can hide that it is too low.
    """

    value: float
    error: float
    bound: float = math.inf


Readings = Mapping[str, Mapping[str, Reading]]  # of one evaluation, by metric and site


def read_reports(plan: Plan, reports: Iterable[Report], choices: Mapping[str, EvaluationPrivacy]) -> Readings:
    """Return the noisy means among the sites' reports. ``choices`` has the noise that sites chose themselves."""
    readings: dict[str, dict[str, Reading]] = {}
    for site, count, values in reports:
        privacy = choices.get(site) or _calibrate(plan)
        if privacy is None or not count:
            continue
        for name, deviation in compute_total_noise(privacy).items():
            if name in values and deviation > 0:
                bound = privacy.bounds[name][1] if plan.evaluation.favour_last and name == "loss" else math.inf
                readings.setdefault(name, {})[site] = Reading(values[name], deviation / count, bound)
        # A site omits a loss that is mostly above its bound, or not a number. It decides that on noisy counts.
        if "loss" not in values and privacy.bounds.get("loss", (1.0,))[0] <= 0:
            readings.setdefault("loss", {})[site] = Reading(math.inf, 1.0)
    return readings


def read_sum(metrics: Mapping[str, float], pooled: Mapping[str, Any] | None) -> Readings:
    """Return the noisy means of a masked sum. Exact means have no standard error."""
    errors = (pooled or {}).get("standard_errors", {})
    return {name: {_ALL_SITES: Reading(metrics[name], errors[name])} for name in metrics if errors.get(name)}


def estimate_planned_errors(plan: Plan, counts: Mapping[str, int], num_sites: int) -> dict[str, float]:
    """Return the standard errors that the plan's own noise gives the means of a masked sum of ``counts`` examples."""
    if (privacy := _calibrate(plan)) is None:
        return {}
    noise = compute_total_noise(privacy)
    return {name: noise[name] * math.sqrt(num_sites) / counts[name] for name in noise if counts.get(name, 0) > 0}


def find_divergence(plan: Plan, last: int, read: Callable[[int], Readings]) -> Notice | None:
    """Return a warning if a run with DP-SGD has diverged by round ``last``. ``read`` returns a round's readings."""

    def read_due(numbers: Iterable[int]) -> Iterator[Readings]:
        due = (number for number in numbers if plan.evaluation.due(number, plan.rounds))
        return filter(None, map(read, islice(due, MAX_SEARCHED)))

    if plan.example_privacy is None or not plan.evaluation.every:
        return None
    if (first := next(read_due(range(1, last + 1)), None)) is None:
        return None
    return check_divergence(plan, first, list(islice(read_due(range(last, 0, -1)), NUM_RECENT))[::-1])


def check_divergence(plan: Plan, first: Readings, recent: Sequence[Readings]) -> Notice | None:
    """Return a warning if the loss has diverged between the first evaluation and each of the recent ones."""
    num_needed = NUM_RECENT
    when = f"in {NUM_RECENT} evaluations in a row"
    if plan.evaluation.first and plan.num_evaluations <= FEW_EVALUATIONS:
        num_needed = 1
        when = "in the latest evaluation"
    if len(recent) < num_needed:
        return None
    num_byzantine = _count_byzantine(plan, len(recent[-1].get("loss", {})))
    for readings in recent[-num_needed:]:
        if _combine(_score_rises(first, readings, "loss", GROWTH), num_byzantine) < SIGNIFICANT:
            return None
    # Clipping can make a model overconfident, so that its loss rises while it learns.
    drops_N = [-score for score in _score_rises(first, recent[-1], "accuracy", 1.0)]
    if _combine(drops_N, num_byzantine) < -SIGNIFICANT:
        return None
    text = (
        f"The private loss has diverged: {when} it was over {GROWTH:g} times that of the "
        "first, by more than its noise explains. The learning rate may be too high, or the sites' labels may disagree."
    )
    return Notice(LOSS_DIVERGED, f"{text} Check both before you spend more budget.")


def _count_byzantine(plan: Plan, num_sites: int) -> int:
    if plan.evaluation.is_pooled:  # there is only the sum
        return 0
    tolerated = count_byzantine(plan)
    if tolerated is None:  # a rule such as the median tolerates any minority
        return num_sites // 2
    return tolerated


def _calibrate(plan: Plan) -> EvaluationPrivacy | None:
    if (privacy := plan.evaluation.privacy) is None:
        return None
    return privacy.model_copy(update={"noise_multiplier": calibrate(plan.evaluation, plan.rounds).noise_multiplier})


def _score_rises(first: Readings, later: Readings, name: str, factor: float) -> list[float]:
    """Return how many standard errors each site's later value lies above ``factor`` times its first."""
    scores_N = []
    for site, after in later.get(name, {}).items():
        before = first.get(name, {}).get(site)
        if before is None or math.isinf(before.value):
            continue
        if before.value + SIGNIFICANT * before.error > before.bound:  # the true value may be far higher
            continue
        if math.isinf(after.value):
            scores_N.append(OMITTED_SCORE)
            continue
        limit = before.value + (factor - 1) * abs(before.value)  # a loss can be negative
        score = (after.value - limit) / math.hypot(after.error, factor * before.error)
        halfway = (before.value + after.bound) / 2
        if halfway < limit:  # a clipped loss could hardly exceed the limit
            score = (after.value - halfway) / math.hypot(after.error, before.error / 2)
        if not math.isnan(score):
            scores_N.append(score)
    return scores_N


def _combine(scores_N: Sequence[float], num_byzantine: int) -> float:
    """Combine standard scores by Stouffer's method, without the highest ones, which Byzantine sites can choose."""
    kept = sorted(scores_N, reverse=True)[num_byzantine:]
    if not kept:
        return 0.0
    return sum(kept) / math.sqrt(len(kept))
