"""Stored runs that this version can read but cannot continue. ``Run.retired`` has the reason."""

from __future__ import annotations

from ..errors import RunStateError
from ..protos.messages import Phase, Work
from .federation import Federation
from .rounds.protection import get_protection
from .storage.records import ALIVE, Run, RunState

_UNFINISHED = (*ALIVE, RunState.FAILED)


def end_retired_runs(fed: Federation) -> None:
    """Stop each unfinished retired run, and keep its rounds, models and privacy accounts. Call this before serving.

    A failed run is stopped too, because sites keep its open round for a resume. They release a stopped run's
    reservations when they connect.
    """
    for run in fed.runs.all(_UNFINISHED):
        if not run.retired:
            continue
        _erase_sessions(fed, run)  # first, so that it is repeated after a crash
        reason = f"{run.retired}; it had failed: {run.reason}" if run.state is RunState.FAILED else run.retired
        fed.runs.move(run.id, RunState.STOPPED, allowed=_UNFINISHED, reason=reason)
        fed.feed.publish("run_stopped", run=run.id, detail=reason)


def require_not_retired(run: Run, action: str) -> None:
    """Raise RunStateError for a retired run. ``action`` is a participle, such as "resumed"."""
    if run.retired:
        raise RunStateError(
            f"run {run.id} cannot be {action}: {run.retired}",
            hint=f"submit a new run with the model from 'foedus run fetch {run.id}'; the ε of the two runs adds up",
        )


def _erase_sessions(fed: Federation, run: Run) -> None:
    """Erase the secrets of a run's secure aggregation, without replaying any session."""
    last = fed.rounds.last(run.id)
    if last is None:
        return
    fed.secagg.forget(run.id, last.number)
    if last.protection in fed.protections:
        get_protection(fed, last.protection).forget(run, last.number)
    for number in range(1, last.number + 1) if run.plan.evaluation.is_pooled else ():
        pooling = Work(run.id, number, Phase.EVALUATE).pooling
        fed.secagg.forget(pooling.run, pooling.round)
