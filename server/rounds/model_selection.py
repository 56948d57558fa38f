"""Best-model selection and early stopping from comparable evaluations, shared by the server and the simulator.

A run expects each evaluation to cover the sites of the last complete one. An evaluation that lacks one is incomplete.
After ``PATIENCE`` incomplete evaluations in a row, the run expects only the sites of the latest.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field, replace

from ...core.notice import Notice
from ...core.valid_json import dump_json
from ...plan import Plan
from ...planning.rule_choice import distrusts_metrics
from ..monitoring.notice_sources import comparability as notices
from .comparison import Comparison, Score, bound_median, compare_scores, find_stated_f, is_within_noise, resolve_f
from .convergence import Convergence, describe_end, read_losses, update_convergence
from .pooling.answers import list_reports
from .pooling.outcome import EvaluationOutcome
from .pooling.private import Answers

PATIENCE = 3


@dataclass(frozen=True, slots=True)
class Selection:
    """The state of a run's model selection. It is stored as JSON, so its field names must not change.

    Attributes:
        best: The score of the best model.
        expected: The sites of the last complete evaluation. Empty before the first.
        num_lacking: ``Score.num_lacking`` of that evaluation.
        num_incomplete: The number of incomplete evaluations since then.
        attained: The best value that counts towards a target.
        num_changes: How often the run has reported a change of its evaluating sites.
        convergence: The trend of the validation loss, under the automatic schedule.
    """

    best: Score | None = None
    expected: frozenset[str] = frozenset()
    num_lacking: int = 0
    num_incomplete: int = 0
    attained: float | None = None
    num_changes: int = 0
    convergence: Convergence = field(default_factory=Convergence)

    def to_json(self) -> str:
        return dump_json(asdict(self), default=sorted)

    @classmethod
    def from_json(cls, text: str) -> Selection:
        fields = json.loads(text)
        if best := fields["best"]:
            reports = {site: tuple(report) for site, report in best["reports"].items()}
            fields["best"] = Score(**best | {"sites": frozenset(best["sites"]), "reports": reports})
        fields["convergence"] = Convergence(**fields.get("convergence", {}))
        return cls(**fields | {"expected": frozenset(fields["expected"])})


@dataclass(frozen=True, slots=True)
class Attendance:
    """The sites of a run at the time of an evaluation.

    Attributes:
        members: The sites that belong to the run, connected or not. Removed and revoked sites do not.
        asked: The sites that were asked to evaluate.
        unanswered: The members that did not answer, for a reason that may pass.
    """

    members: frozenset[str]
    asked: frozenset[str]
    unanswered: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class SelectionStep:
    """The result of one evaluation: the new state, whether its model is now the best, and what to tell the operator."""

    selection: Selection
    is_best: bool
    notices: tuple[Notice, ...]


def update_selection(
    plan: Plan, before: Selection, score: Score, attendance: Attendance, *, is_last: bool = False
) -> SelectionStep:
    """Decide whether an evaluated model is the best so far, and whether its metric counts towards the target.

    ``is_last`` tells whether the run ends after this evaluation in any case.
    """
    if distrusts_metrics(plan):
        return SelectionStep(replace(before, best=score), True, ())
    # Before the first complete evaluation, any site that has not answered may have held-out data.
    missing = ((before.expected or attendance.unanswered) & attendance.members) - score.sites
    f = resolve_f(plan, len(attendance.members | score.sites))
    # With 2f + 1 reports, the honest sites are a majority. Once a run has had that, f + 1 sites that agree suffice,
    # because otherwise f sites could keep a model of their choice by falling silent.
    outvotes = len(score.sites) > 2 * f
    best = before.best if before.best is not None and len(before.best.sites) > f else None
    found = [] if outvotes or not score.sites else [notices.warn_of_few_reports(plan, score.sites, f)]
    if score.value is None or not (outvotes or (best is not None and len(score.sites) > f)):
        if missing and before.expected:
            found.append(notices.warn_of_incomplete(plan, missing, used=False))
        step = SelectionStep(before, False, tuple(found))
        return _warn_at_end(plan, step, score) if is_last and (score.sites or best) else step

    lacks = bool(missing) or (bool(before.expected) and score.num_lacking > before.num_lacking)
    complete = not lacks or before.num_incomplete + 1 >= PATIENCE
    contends = complete or best is None or _may_contend(plan, before, score, missing, attendance, f, is_last=is_last)
    comparison = Comparison.NOT_BETTER
    if contends:
        comparison = Comparison.BETTER if best is None else compare_scores(plan, score, best, f)
    is_tie = best is not None and is_within_noise(score, best, favour_last=plan.evaluation.favour_last)
    if comparison is Comparison.NOT_BETTER and contends and is_tie:
        comparison = Comparison.BETTER  # of two models that the metric cannot tell apart, the later has trained longer
    restarts = comparison is Comparison.UNKNOWN and outvotes
    is_best = restarts or comparison is Comparison.BETTER

    after = replace(before, best=score if is_best else best, num_incomplete=before.num_incomplete + 1)
    if complete:
        after = replace(after, expected=score.sites, num_lacking=score.num_lacking, num_incomplete=0)
        found += _describe_coverage(plan, score, attendance, f)
    else:
        found.append(notices.warn_of_incomplete(plan, missing, used=contends))
    value = bound_median(plan, score, () if complete else missing, f) if f else score.value if complete else None
    if value is not None and plan.evaluation.improves(value, before.attained):
        after = replace(after, attained=value)

    left = (before.expected | missing) - score.sites if complete else frozenset[str]()
    joined = score.sites - before.expected if complete and before.expected else frozenset[str]()
    if left or joined or restarts:
        after = replace(after, num_changes=before.num_changes + 1)
        replaced = best.round if best is not None and restarts else None
        found.append(notices.describe_change(plan, after.num_changes, left, joined, replaced))
    step = SelectionStep(after, is_best, tuple(found))
    return _warn_at_end(plan, step, score) if is_last else step


def follow_losses(plan: Plan, step: SelectionStep, outcome: EvaluationOutcome, answers: Answers) -> SelectionStep:
    """Add an evaluation's validation losses to the result of ``update_selection``."""
    number, losses = outcome.score.round, read_losses(plan, outcome.metrics, list_reports(answers))
    state = update_convergence(step.selection.convergence, number, losses, resolve_f(plan, len(losses)))
    selection = replace(step.selection, convergence=state)
    return SelectionStep(selection, step.is_best, (*step.notices, *describe_end(plan, state, number)))


def has_reached_target(plan: Plan, selection: Selection) -> bool:
    """Return whether a comparable evaluation has met the plan's target."""
    return selection.attained is not None and plan.evaluation.reached(selection.attained)


def _may_contend(
    plan: Plan,
    before: Selection,
    score: Score,
    missing: frozenset[str],
    attendance: Attendance,
    f: int,
    *,
    is_last: bool,
) -> bool:
    """Return whether the model of an incomplete evaluation may still be compared with the best one."""
    if before.best is not None and before.best.sites <= score.sites and score.num_lacking <= before.best.num_lacking:
        return True
    if plan.evaluation.is_pooled:
        return False
    # Byzantine sites must not exclude a model by withholding their reports. A rule without f tolerates a minority.
    tolerated = (len(score.sites | missing) - 1) // 2 if find_stated_f(plan) is None else f
    if len(missing) <= tolerated:
        return True
    # No later evaluation can show whether the sites return. One failure is not enough: the model may have caused it.
    return is_last and (before.num_incomplete > 0 or not missing & attendance.asked)


def _describe_coverage(plan: Plan, score: Score, attendance: Attendance, f: int) -> Iterator[Notice]:
    """Yield what it means that only some of the run's sites report the metric."""
    num_sites = len(attendance.members | score.sites)
    if len(score.sites) == 1 < len(attendance.asked - attendance.unanswered):
        yield notices.warn_of_single_site(plan, *score.sites)
    elif find_stated_f(plan) is None and 2 * f < len(score.sites) <= 2 * ((num_sites - 1) // 2):
        yield notices.warn_of_lower_tolerance(plan, len(score.sites), num_sites)


def _warn_at_end(plan: Plan, step: SelectionStep, score: Score) -> SelectionStep:
    if step.selection.attained is not None:
        return step
    return replace(step, notices=(*step.notices, notices.warn_of_no_comparison(plan, score.round)))
