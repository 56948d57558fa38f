"""Run notices: statements and warnings shown at submission, in ``run watch``, ``run show`` and the report."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from ..plan import Plan
from .federation import Federation
from .history import Notice, Run

# Each source derives notices from the plan alone. Sources run whenever a run is shown, so they must be cheap.
PLAN_SOURCES: tuple[Callable[[Plan], Iterable[Notice]], ...] = ()


def list_notices(fed: Federation, run: Run) -> list[Notice]:
    """Return the notices derived from a run's plan, followed by the recorded ones."""
    return [*(notice for source in PLAN_SOURCES for notice in source(run.plan)), *fed.runs.list_notices(run.id)]


def record_notice(fed: Federation, run: str, notice: Notice, round: int = 0) -> None:
    """Record a notice durably, and publish it if its code is new to the run.

    The call is idempotent per code and round. Make it before committing the round, so that a crash cannot lose it.
    """
    if fed.runs.add_notice(run, notice, round):
        fed.feed.publish("notice_recorded", run=run, round=round, detail=notice.text)
