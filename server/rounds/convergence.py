"""The trend of the validation loss, which steers and ends a run with the automatic schedule. These functions are pure.

A model is compared with the best one on the sites that evaluated both. Shape suffix: N such sites.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from ...algorithms.auto_schedule import ROUNDS_WITHOUT_VALIDATION
from ...algorithms.interface.server_round import Trend
from ...core.notice import Notice
from ...plan import Plan
from ..monitoring.notice_sources.metrics import Report
from .sampling import uses_median

PATIENCE = 6  # evaluations without progress, after which the run ends
BACKTRACKING_PATIENCE = 3  # after so many, it returns to the best model, so that it ends near that one
MAX_INCOMPARABLE = 2  # evaluations in a row by other sites, after which the next one becomes the best
NEGLIGIBLE = 1e-3  # a change of the loss, relative to the best one
DIVERGED = 0.25  # likewise, a rise

Losses = Mapping[str, Sequence[float]]  # the number of examples and the mean loss, by site


@dataclass(frozen=True, slots=True)
class Convergence:
    """The state of the comparison. It is stored as JSON, so its field names must not change.

    Attributes:
        round: The round of the latest evaluation that counted.
        trend: The result of that evaluation.
        best: The losses of the best model. Empty while no site has reported one.
        gain: The best loss before that evaluation, minus its loss.
        num_stalled: The number of evaluations since the loss last made progress.
        num_incomparable: The number of evaluations in a row that shared too few sites with the best one.
    """

    round: int = 0
    trend: Trend = "unknown"
    best: Losses = field(default_factory=dict)
    gain: float = 0.0
    num_stalled: int = 0
    num_incomparable: int = 0

    def get_trend(self, number: int) -> Trend:
        """Return the trend of the model from which round ``number`` starts."""
        return self.trend if self.round == number - 1 else "unknown"

    def has_ended(self, plan: Plan, number: int) -> bool:
        """Return whether the run ends after round ``number``. It goes on while its model is far worse than the best."""
        if plan.evaluation.every and not plan.evaluation.due(number, plan.rounds):
            return False
        if not self.best:
            return number >= ROUNDS_WITHOUT_VALIDATION
        if self.trend in ("go-back", "recovering"):
            return self.num_stalled >= 2 * PATIENCE
        return self.num_stalled >= PATIENCE


def read_losses(plan: Plan, metrics: Mapping[str, float], reports: Iterable[Report]) -> Losses:
    """Return the exact losses of an evaluation. A masked sum counts as one site, named after all of its sites."""
    if not plan.has_auto_schedule or plan.evaluation.privacy is not None:
        return {}
    if plan.evaluation.is_pooled:
        if not metrics or uses_median(plan):  # the sum has failed, or one Byzantine site could set it to any value
            return {}
        sites = " ".join(sorted(site for site, _, _ in reports))
        return {sites: (1, metrics.get("loss", math.inf))}
    # A site leaves out a loss that is not finite.
    return {site: (count, values.get("loss", math.inf)) for site, count, values in reports if count}


def update_convergence(before: Convergence, number: int, losses: Losses, f: int) -> Convergence:
    """Return the state after the evaluation of round ``number``, of whose sites up to ``f`` may be Byzantine."""
    finite = {site: report for site, report in losses.items() if math.isfinite(report[1])}
    common = sorted(losses.keys() & before.best.keys())
    if len(common) <= 2 * f:
        if len(finite) <= 2 * f:
            return before
        if before.best and before.num_incomparable < MAX_INCOMPARABLE:
            return replace(before, num_incomparable=before.num_incomparable + 1)
        return Convergence(number, "better", finite)
    counts_N = [losses[site][0] for site in common]
    level = abs(_average([before.best[site][1] for site in common], counts_N, f))
    gain = _average([before.best[site][1] - losses[site][1] for site in common], counts_N, f)
    after = replace(before, round=number, gain=max(gain, -sys.float_info.max), num_stalled=before.num_stalled + 1)
    after = replace(after, num_incomparable=0)
    if gain > 0:
        is_faster = gain > before.gain > 0
        if gain > NEGLIGIBLE * level:
            after = replace(after, num_stalled=0)
        elif is_faster:  # with targets in large units, the first gains are tiny
            after = replace(after, num_stalled=before.num_stalled)
        return replace(after, trend="much-better" if is_faster else "better", best=finite)
    if gain >= -NEGLIGIBLE * level / 10:
        return replace(after, trend="same")
    # A return restores only the trainable values. BatchNorm's statistics take a few rounds to follow them.
    if before.trend == "go-back" or (before.trend == "recovering" and gain > before.gain):
        return replace(after, trend="recovering")
    if gain < -DIVERGED * level:
        return replace(after, trend="go-back")
    if after.num_stalled == BACKTRACKING_PATIENCE:
        return replace(after, trend="go-back")
    return replace(after, trend="worse")


def _average(values_N: Sequence[float], counts_N: Sequence[float], f: int) -> float:
    """Return the weighted mean. The f most extreme values on each side, and the f largest counts, are winsorised."""
    ordered_N = sorted(values_N)
    weights_N = np.minimum(counts_N, sorted(counts_N)[-1 - f])
    with np.errstate(over="ignore"):
        return float(np.clip(values_N, ordered_N[f], ordered_N[-1 - f]) @ (weights_N / weights_N.sum()))


def describe_end(plan: Plan, state: Convergence, number: int) -> Iterator[Notice]:
    """Say why a run ends after round ``number``, if it does."""
    if not plan.has_auto_schedule:
        return
    has_ended = state.has_ended(plan, number)
    if not has_ended and number < plan.rounds:
        return
    if state.trend in ("go-back", "recovering"):
        text = "The last model has a higher validation loss than an earlier one. Use 'foedus run fetch RUN best'."
        yield Notice("last_model_worse", text)
    elif has_ended and state.best:
        yield Notice("converged", f"The validation loss had stopped falling by round {number}.", "info")
    elif not state.best:
        text = (
            f"Too few sites reported an exact validation loss, so the run took {number} rounds, which may be too many "
            "or too few. The task needs test_data, and a robust rule needs metrics without masks."
        )
        yield Notice("no_validation_loss", text)
    elif not state.num_stalled:
        text = f"The validation loss was still falling in round {number}. 'foedus run extend' adds rounds."
        yield Notice("not_converged", text, "info")
