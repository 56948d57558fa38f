"""Correct the best model of old runs (database schema 9), which maximised every metric except ``loss``."""

from __future__ import annotations

from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Notice, Run, RunState


def upgrade_best_models(fed: Federation) -> None:
    """Select the best model again, once, in each such run whose metric is known to be better when lower."""
    for run in fed.runs.list_maximised():
        fed.runs.correct_best(run.id, None if run.plan.evaluation.larger_is_better else _reselect(fed, run))


def _reselect(fed: Federation, run: Run) -> tuple[str, float] | None:
    """Return the digest and value of the best model that is still stored, and record what the operator must know."""
    evaluation, rounds = run.plan.evaluation, fed.rounds.all(run.id)
    values = {r.number: v for r in rounds if (v := r.evaluation_metrics.get(evaluation.metric)) is not None}
    if not values:
        return None
    finished, last = run.state is RunState.FINISHED, fed.rounds.last_model(run.id)
    best = None
    text = f"an earlier version of foedus treated higher {evaluation.metric!r} as better up to round {max(values)}"
    # Only the last model was kept beside the worst. In an unfinished asynchronous run, few sites may have evaluated it.
    if last is not None and last[0] in values and (finished or run.plan.buffer is None):
        best = (last[1], values[last[0]])
        text += f"; the best model was reset to that of round {last[0]} ({best[1]:g})"
    elif run.best_sha256:
        text += "; the best model is the worst of those rounds until a later one replaces it"
    lowest = min(values, key=values.__getitem__)
    if best is not None and values[lowest] < best[1]:
        text += f"; round {lowest} was better ({values[lowest]:g}), but its model was not kept"
    missed = evaluation.target is not None and not evaluation.reached(values[lowest])
    if finished and missed and rounds[-1].number < run.plan.rounds:
        text += "; the run ended early without reaching its target"
    record_notice(fed, run.id, Notice("metric_direction_corrected", text))
    return best
