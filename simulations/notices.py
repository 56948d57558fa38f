"""The notices of a simulated run: the resolver's, and those that follow from the metrics."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from dataclasses import replace

from ..core.notice import Notice
from ..plan import Evaluation, Plan
from ..planning.notices.compression import check_overshoot
from ..planning.notices.evaluation import check_bounds
from ..planning.resolver import RunSpec
from ..server.monitoring.notice_sources.metrics import check_reported
from ..server.rounds.pausing import was_paused
from .history import History

log = logging.getLogger(__name__)


def log_warnings(notices: Iterable[Notice]) -> None:
    """Log the warnings among the notices."""
    for notice in notices:
        if notice.level == "warning":
            log.warning("%s", notice.text)


def describe_early_end(reason: str, num_rounds: int, plan: Plan) -> Iterator[Notice]:
    """Warn if a server has finished a run before its last round and given a reason, such as a spent privacy budget."""
    if reason and num_rounds < plan.rounds:
        yield Notice("run_ended_early", f"The run ended after {num_rounds} of {plan.rounds} rounds: {reason}.")


def attach_notices(spec: RunSpec, history: History) -> History:
    """Return the history with its ``spec`` and all notices. Log the warnings that ``spec`` does not have."""
    plan, found = spec.plan, list(history.notices)
    if was_paused(notice.code for notice in found):
        text = f"The simulation ended after {len(history.rounds)} of {plan.rounds} rounds, where a real run pauses."
        found = [notice for notice in found if notice.code != "run_ended_early"] + [Notice("run_ended_early", text)]
    found += [notice for round in history.rounds for notice in check_bounds(plan, round.metrics)]
    found += check_overshoot(plan, [loss for _, loss in history.curve("loss")])
    if plan.adapts_uploads or plan.adapts_words or plan.adapts_downloads:
        text = 'Simulated links are not measured, so "auto" compressed nothing. Name a codec to see its effect.'
        found.append(Notice("compression_not_simulated", text, "info"))
    # A simulation selects no best model, so the default metric is unused unless there is a target.
    if plan.evaluation.target is not None or plan.evaluation.metric != Evaluation().metric:
        found += check_reported(plan, {name for round in history.rounds for name in round.metrics})
    planned = spec.notices
    codes, new = {notice.code for notice in planned}, dict[str, Notice]()
    for notice in found:
        if notice.code not in codes:
            new.setdefault(notice.code, notice)
    log_warnings(new.values())
    return replace(history, spec=spec, notices=(*planned, *new.values()))
