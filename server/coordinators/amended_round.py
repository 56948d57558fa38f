"""The effect of an amendment on the work under way. The functions only read, and the caller stores their result.

An amendment never changes a set of updates that is fixed: that of a closed round, of a committee stage, or of a secure
aggregation session that has collected its uploads. A second sum over another set could reveal the difference. In an
earlier phase of a session, a removed site becomes a dropout. Any new attempt passes the same checks as a retry, at the
server and at the sites.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass

from ...algorithms.private_training.selection import select_private_training
from ...plan import Plan
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..rounds.buffer import list_buffered, list_training, make_training_work
from ..rounds.protection import get_protection
from ..storage.amendments import RoundChange
from ..storage.records import Round, RoundState, Run, Verdict

_PENDING = (Verdict.ASKED, Verdict.ACCEPTED, Verdict.REFUSED)


@dataclass(frozen=True, slots=True)
class RoundEffect:
    """What an amendment does to the work under way.

    Attributes:
        change: The change to the open round, if any.
        cancelled: The work to discard, as (work, site).
        kept: The removed sites that the open round finishes with.
    """

    change: RoundChange | None = None
    cancelled: tuple[tuple[Work, str], ...] = ()
    kept: frozenset[str] = frozenset()


def find_effect(fed: Federation, run: Run, amended: Plan, removed: Collection[str]) -> RoundEffect:
    """Return the effect of replacing a run's plan with ``amended``. Store it before the next ``await``."""
    round = fed.rounds.last(run.id)
    if round is None:
        return RoundEffect()
    work = Work(run.id, round.number, Phase.TRAIN)
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    change, dropped, kept = None, set[str](), set[str]()
    if round.state in (RoundState.COLLECTING, RoundState.CLOSED):
        involved = {part.site for part in parts if part.site in removed and part.verdict in _PENDING}
        if run.plan.buffer is not None and not run.plan.mode.hides_updates:
            involved = set()  # its updates belong to the buffer, whichever round assigned them
        change, dropped = _amend_open_round(fed, run, round, amended, involved)
        kept = {part.site for part in parts if part.site in involved - dropped and part.verdict is not Verdict.REFUSED}
    cancelled = [(work, site) for site in sorted(dropped)]
    for number, part in (*list_training(fed, run), *list_buffered(fed, run)):
        if part.site in removed and round.state is RoundState.CLOSED and part.combined_in == round.number:
            kept |= set() if run.plan.mode.hides_updates else {part.site}
        elif part.site in removed and part.site not in kept:
            cancelled.append((make_training_work(run, number), part.site))
    cancelled += [*_list_late_work(fed, run, round, removed), *_list_evaluations(fed, run, removed)]
    return RoundEffect(change, tuple(cancelled), frozenset(kept))


def _amend_open_round(
    fed: Federation, run: Run, round: Round, amended: Plan, involved: set[str]
) -> tuple[RoundChange | None, set[str]]:
    """Return the change to the round, and which of the removed sites that are ``involved`` in it are dropped."""
    work, protection = Work(run.id, round.number, Phase.TRAIN), get_protection(fed, round.protection)
    if round.state is RoundState.CLOSED or protection.has_fixed_uploads(round):
        return RoundChange(round.number, opened_with=round.opened_with or run.plan.cohort), set()
    if round.reason:  # the next attempt follows the amended plan
        return None, involved
    if run.plan.gossip is not None:  # the members' mixing weights depend on each other, so they all stay
        quorum = min(amended.fewest_updates, fed.participations.num_asked(work))
        return RoundChange(round.number, (round.target, quorum)), set()
    if amended.buffer is not None and not (amended.mode.hides_updates and fed.participations.num_asked(work)):
        size = amended.buffer.size
        if select_private_training(amended).measures(round.number):
            size = max(size, round.target)
        return RoundChange(round.number, (size, amended.fewest_updates)), involved
    return protection.amend(run, round, amended, involved)


def _list_late_work(fed: Federation, run: Run, round: Round, removed: Collection[str]) -> Iterator[tuple[Work, str]]:
    """Yield the removed sites' work that ``cohort.late = "keep"`` would let into a round that has not closed."""
    if run.plan.cohort.late != "keep":
        return
    work = Work(run.id, round.number - (round.state is RoundState.COLLECTING), Phase.TRAIN)
    for part in fed.participations.in_phase(run.id, work.round, work.phase):
        if part.site in removed and part.verdict in (Verdict.ABSENT, Verdict.LATE):
            yield work, part.site


def _list_evaluations(fed: Federation, run: Run, removed: Collection[str]) -> Iterator[tuple[Work, str]]:
    for round in fed.rounds.list_committed(run.id):
        for part in fed.participations.in_phase(run.id, round.number, Phase.EVALUATE):
            if part.site in removed and part.verdict is Verdict.ASKED:
                yield Work(run.id, round.number, Phase.EVALUATE), part.site
