"""The pause of a private run that would spend the rest of its budget without learning. Each cause pauses it once."""

from __future__ import annotations

import json
from collections.abc import Iterable
from functools import partial

from ...core.notice import Notice
from ...plan import Plan
from ...protos.messages import Phase
from ..federation import Federation
from ..model_update.algorithm_step import ALGORITHM_ALARM
from ..model_update.scale import SCALE_ALARM
from ..notices import record_notice
from ..storage.records import Round, RoundState, Run, Verdict
from .divergence import LOSS_DIVERGED, Readings, find_divergence
from .pooling.answers import read_noisy
from .sampling import uses_median

PAUSED = "run_paused"  # the code of the notice that records the pauses, followed by that of the cause


def find_cause(plan: Plan, notices: Iterable[Notice]) -> Notice | None:
    """Return the warning for which a run with these notices must pause, if any."""
    by_code = {notice.code: notice for notice in notices}
    # One site can set a masked sum to any value. Under a robust rule, that must not let it pause the run.
    is_forgeable = {
        ALGORITHM_ALARM: plan.protection not in ("none", "committee"),
        SCALE_ALARM: plan.protection not in ("none", "committee"),
        LOSS_DIVERGED: plan.evaluation.is_pooled,
    }
    for code in is_forgeable:
        if code not in by_code or f"{PAUSED}_{code}" in by_code:
            continue
        if is_forgeable[code] and uses_median(plan):
            continue
        return by_code[code]
    return None


def describe_pause(cause: Notice, number: int) -> Notice:
    """Return the notice that a run was paused after a round."""
    text = f"The run was paused after round {number} to keep the rest of the sites' privacy budgets."
    return Notice(f"{PAUSED}_{cause.code}", text, "info")


def was_paused(codes: Iterable[str]) -> bool:
    """Return whether a run with notices of these codes was paused for one of the causes."""
    return any(code.startswith(PAUSED) for code in codes)


def pause_if_futile(fed: Federation, run: Run, last: Round) -> bool:
    """Pause a run before its next round if there is a cause, and return whether it was paused."""
    if run.plan.example_privacy is None and run.plan.algorithm is None and not run.plan.training.measured_columns:
        return False
    if run.plan.trial or (cause := find_cause(run.plan, fed.runs.list_notices(run.id))) is None:
        return False
    reason = (
        f"{cause.text} The run is paused after round {last.number} and keeps the rest of the sites' privacy budgets. "
        f"Use 'foedus run resume {run.id}' to go on, or 'foedus run stop {run.id}' to free them"
    )
    fed.hold(run.id, reason)
    record_notice(fed, run.id, describe_pause(cause, last.number))  # second, so that a crash cannot skip the pause
    return True


def warn_of_divergence(fed: Federation, run: Run, last: Round) -> None:
    """Record a warning if the private loss of a run with DP-SGD has diverged."""
    if run.plan.example_privacy is None or fed.runs.has_notice(run.id, LOSS_DIVERGED):
        return
    if notice := find_divergence(run.plan, last.number, partial(_read, fed, run)):
        record_notice(fed, run.id, notice, last.number)


def _read(fed: Federation, run: Run, number: int) -> Readings:
    round = fed.rounds.find(run.id, number)
    if round is None or round.state is not RoundState.EVALUATED:
        return {}
    parts = fed.participations.in_phase(run.id, number, Phase.EVALUATE)
    if run.plan.gossip is not None:
        merged = fed.participations.in_phase(run.id, number, Phase.UNITE)
        parts = merged or fed.participations.in_phase(run.id, number, Phase.MIX)
    answers = [part for part in parts if part.verdict is Verdict.ACCEPTED]
    return read_noisy(run.plan, round.evaluation_metrics, json.loads(round.pooled or "null"), answers)
