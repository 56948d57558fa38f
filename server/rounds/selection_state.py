"""The server's side of model selection: its stored state, and the sites that took part in an evaluation."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from ...protos.messages import Phase
from ..federation import Federation
from ..storage.records import Participation, Round, Run, Verdict
from .comparison import Score, score_pooled, score_reports
from .model_selection import Attendance, Selection, SelectionStep, update_selection
from .objections import is_permanent
from .stopping import is_last_round


def judge_evaluation(
    fed: Federation, run: Run, round: Round, score: Score, parts: Collection[Participation], answered: Collection[str]
) -> SelectionStep:
    """Return what an evaluation changes. The caller records the notices, and stores the state with the round."""
    asked = frozenset(part.site for part in parts)
    before = load_selection(fed, run)
    members = drop_departed(fed, run, before.expected | (fed.run_sites.list_members(run.id) or asked))
    unanswered = members.difference(answered, (part.site for part in parts if will_refuse(part)))
    attendance = Attendance(members, asked, unanswered)
    return update_selection(run.plan, before, score, attendance, is_last=is_last_round(run, round))


def drop_departed(fed: Federation, run: Run, sites: Iterable[str]) -> frozenset[str]:
    """Return the sites without those that were revoked or removed from the run."""
    active, removed = fed.registry.active_sites(), fed.run_sites.list_removed(run.id)
    return frozenset(site for site in sites if site in active and site not in removed and run.plan.cohort.admits(site))


def will_refuse(part: Participation) -> bool:
    """Return whether a site has refused for a reason that a retry does not change."""
    return part.verdict is Verdict.REFUSED and is_permanent(part)


def load_selection(fed: Federation, run: Run) -> Selection:
    """Return a run's current state. For a run begun by release 0.2.0 or earlier, derive it from the best round."""
    run = fed.runs.find(run.id)  # a background evaluation may have finished since the caller read the run
    if run.selection:
        return Selection.from_json(run.selection)
    if run.best_value is None:
        return Selection()
    metric = run.plan.evaluation.metric
    for round in fed.rounds.all(run.id):
        if (round.model_sha256, round.evaluation_metrics.get(metric)) == (run.best_sha256, run.best_value):
            best = _read_score(fed, run, round)
            # Its value may have been incomparable, so it does not count towards the target.
            return Selection(best, best.sites)
    return Selection()


def _read_score(fed: Federation, run: Run, round: Round) -> Score:
    parts = fed.participations.in_phase(run.id, round.number, Phase.EVALUATE)
    reports = [(part.site, part.num_examples, part.metrics) for part in parts if part.verdict is Verdict.ACCEPTED]
    if not run.plan.evaluation.is_pooled:
        return score_reports(run.plan, round.number, round.evaluation_metrics, reports)
    return score_pooled(run.plan, round.number, round.evaluation_metrics, [site for site, _, _ in reports], {})
