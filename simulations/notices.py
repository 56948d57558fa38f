"""Notices about a simulated run's evaluation metric, such as whether it is minimised or never reported."""

from __future__ import annotations

import logging
from dataclasses import replace

from ..plan import Plan
from ..planning.notices.algorithm import check_algorithm
from ..planning.notices.compression import check_norm_bounds, check_overshoot, check_rounds
from ..planning.notices.evaluation import check_bounds, describe_direction, describe_private_metrics
from ..planning.notices.personal import describe_personalisation
from ..server.notice_sources.metrics import check_reported
from .history import History

log = logging.getLogger(__name__)


def attach_notices(plan: Plan, history: History) -> History:
    """Return the history with its notices, and log the warnings among them."""
    notices = [*describe_direction(plan), *describe_private_metrics(plan), *describe_personalisation(plan)]
    notices += [notice for round in history.rounds for notice in check_bounds(plan, round.metrics)][:1]
    losses = [loss for _, loss in history.curve("loss")]
    notices += [*check_algorithm(plan), *check_norm_bounds(plan), *check_rounds(plan), *check_overshoot(plan, losses)]
    planned = {notice.code for notice in notices}
    notices += [notice for notice in history.notices if notice.code not in planned]
    # A simulation selects no best model, so the default metric is unused unless there is a target.
    if plan.evaluation.target is not None or "metric" in plan.evaluation.model_fields_set:
        notices += check_reported(plan, {name for round in history.rounds for name in round.metrics})
    for notice in notices:
        if notice.level == "warning":
            log.warning("%s", notice.text)
    return replace(history, notices=tuple(notices))
