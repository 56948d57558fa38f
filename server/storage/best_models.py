"""Migration of the runs of database schema 9, whose best model maximised every metric except ``loss``."""

from __future__ import annotations

from .records import Notice, Run, RunState
from .rounds import RoundRecords
from .runs import RunRecords


def upgrade_best_models(runs: RunRecords, history: RoundRecords) -> None:
    """Select the best model again, once, in each such run whose metric is known to be better when lower."""
    for run in runs.list_maximised():
        runs.correct_best(run.id, None if run.plan.evaluation.larger_is_better else _reselect(runs, history, run))


def _reselect(runs: RunRecords, history: RoundRecords, run: Run) -> tuple[str, float] | None:
    """Return the digest and value of the best model that is still stored, and record what the operator must know."""
    evaluation, rounds = run.plan.evaluation, history.all(run.id)
    values = {r.number: v for r in rounds if (v := r.evaluation_metrics.get(evaluation.metric)) is not None}
    if not values:
        return None
    finished, last = run.state is RunState.FINISHED, history.last_model(run.id)
    best = None
    text = f"an earlier version of foedus treated higher {evaluation.metric!r} as better up to round {max(values)}"
    # Only the last model was kept beside the worst. In an unfinished asynchronous run, few sites may have evaluated it.
    if last is not None and last[0] in values and (finished or run.plan.buffer is None):
        best = (last[1], values[last[0]])
        text += f"; the best model was reset to that of round {last[0]} ({best[1]:g})"
    elif run.best_sha256:
        text += "; the best model is the worst of those rounds"
    lowest = min(values, key=values.__getitem__)
    if best is not None and values[lowest] < best[1]:
        text += f"; round {lowest} was better ({values[lowest]:g}), but its model was not kept"
    missed = evaluation.target is not None and not evaluation.reached(values[lowest])
    if finished and missed and rounds[-1].number < run.plan.rounds:
        text += "; the run ended early without reaching its target"
    runs.add_notice(run.id, Notice("metric_direction_corrected", text), 0)
    return best
