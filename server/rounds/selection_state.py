"""The server's side of model selection: its stored state, and the sites that took part in an evaluation."""

from __future__ import annotations

from collections.abc import Collection, Iterable

from ..federation import Federation
from ..storage.records import Participation, Round, Run, Verdict
from .comparison import Score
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
    """Return a run's current state."""
    run = fed.runs.find(run.id)  # a background evaluation may have finished since the caller read the run
    return Selection.from_json(run.selection) if run.selection else Selection()
