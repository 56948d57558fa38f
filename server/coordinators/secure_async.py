"""Secure sums of an asynchronous run: whoever has an update ready is in the next one, once they are enough.

Sites train whenever they are idle, say that they are ready, and keep their updates. Only those that a round then names
exchange keys and send masked words, so that nobody waits for a slower one. Whose update was asked for begins anew
afterwards, whatever has come of it: it is in one round's sum at the most.
"""

from __future__ import annotations

from ...errors import QuorumNotMet, SecureSumFailed
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..rounds.buffer import BufferEntry, check_staleness, list_buffered, make_training_work
from ..storage.records import Participation, Round, Run, Verdict
from .asynchronous import cancel_training, gather_updates
from .secure import collect_masked_updates, list_available


async def aggregate_ready_sites(fed: Federation, run: Run, round: Round) -> Round:
    """Wait until enough sites are ready, and lead exactly those through the secure sum of their updates.

    Returns:
        The round, as ``collect_sum`` does.

    Raises:
        QuorumNotMet: too few are ready, or this attempt has failed; it may be made again.
        SecureSumFailed: as ``collect_sum``.
    """
    if not fed.participations.in_phase(run.id, round.number, Phase.TRAIN):
        ready = await _ready(fed, run, round)
        fed.rounds.ask_prepared(run.id, round.number, [(number, part.site) for number, part in ready])
    try:
        return await collect_masked_updates(fed, run, round)
    except QuorumNotMet:
        _let_go_of_the_lost(fed, run, round)
        raise


def _let_go_of_the_lost(fed: Federation, run: Run, round: Round) -> None:
    """Whoever was silent in an attempt, or will not sum its update, begins anew; the others keep theirs."""
    session = fed.secagg.find(Work(run.id, round.number, Phase.TRAIN))
    silent = session.waiting if session else frozenset[str]()

    def is_lost(part: Participation) -> bool:
        match part.verdict:
            case Verdict.ASKED:
                return part.site in silent
            case Verdict.REFUSED:
                return part.code != SecureSumFailed.__name__  # then it was another's fault
            case verdict:
                return verdict is Verdict.ABSENT

    lost = {part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN) if is_lost(part)}
    parts = [(number, part) for number, part in list_buffered(fed, run) if part.site in lost]
    cancel_training(fed, run, parts, f"the site has left the secure sum of round {round.number}")


async def _ready(fed: Federation, run: Run, round: Round) -> list[BufferEntry]:
    """Those that are ready and there, from the oldest model on; no more than fill the buffer."""
    assert run.plan.buffer is not None  # noqa: S101  (the plan of an asynchronous run)
    while True:
        there, asked = set(fed.available(run.plan.task)), set(list_available(fed, run, round.number))
        for number, part in list_buffered(fed, run):
            if part.site not in there:  # it says so again once it is back
                fed.rounds.ask_again(make_training_work(run, number), part.site)
            elif reason := check_staleness(run.plan.buffer, round.number - number):
                cancel_training(fed, run, [(number, part)], reason)
            elif part.site not in asked:
                cancel_training(fed, run, [(number, part)], "the site is left out of this secure sum")
        await gather_updates(fed, run, round)
        ready = list_buffered(fed, run)
        if {part.site for _, part in ready} <= {*list_available(fed, run, round.number)}:
            return ready[: round.target]
