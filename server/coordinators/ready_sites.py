"""Secure aggregation in asynchronous runs.

Idle sites train, keep their updates and report that they are ready. Once enough are ready, only those sites exchange
keys and upload, so no site waits for a straggler. An update enters at most one round's sum: after that round, its site
trains again whatever the outcome.
"""

from __future__ import annotations

from collections.abc import Collection
from functools import partial

from ...errors import SecureSumFailed
from ...protos.messages import Phase
from ..federation import Federation
from ..rounds.buffer import check_staleness, list_buffered, make_training_work
from ..rounds.protection import get_protection
from ..storage.records import Participation, Round, Run, Verdict
from .asynchronous import cancel_training, gather_updates


async def aggregate_ready_sites(fed: Federation, run: Run, round: Round) -> Round:
    """Wait until enough sites are ready, then have the round's mode collect their updates.

    Raises:
        QuorumNotMet: Too few sites are ready, or this attempt failed, and no retry is left.
    """
    if not fed.participations.in_phase(run.id, round.number, Phase.TRAIN):
        round = await _wait_for_ready(fed, run, round)
        if round.reason:
            return round
        ready = list_buffered(fed, run)[: round.target]
        fed.rounds.ask_prepared(run.id, round.number, [(number, part.site) for number, part in ready])
    return await get_protection(fed, round.protection).collect(run, round, partial(_cancel_dropouts, fed, run, round))


def _cancel_dropouts(fed: Federation, run: Run, round: Round, silent: Collection[str]) -> None:
    """Cancel the updates of the sites that timed out or refused in a failed attempt. The others keep theirs."""

    def is_dropout(part: Participation) -> bool:
        match part.verdict:
            case Verdict.ASKED:
                return part.site in silent
            case Verdict.REFUSED:
                return part.code != SecureSumFailed.__name__  # a protocol abort is not this site's fault
            case verdict:
                return verdict is Verdict.ABSENT

    dropouts = {
        part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN) if is_dropout(part)
    }
    parts = [(number, part) for number, part in list_buffered(fed, run) if part.site in dropouts]
    cancel_training(fed, run, parts, f"the site dropped out of secure aggregation in round {round.number}")


async def _wait_for_ready(fed: Federation, run: Run, round: Round) -> Round:
    """Wait until enough sites are ready and connected. Return the round, with a reason if the attempt failed."""
    assert run.plan.buffer is not None  # noqa: S101  (the plan of an asynchronous run)
    protection = get_protection(fed, round.protection)
    while True:
        connected, eligible = set(fed.available(run.plan.task)), set(protection.list_eligible(run, round.number))
        for number, part in list_buffered(fed, run):
            if part.site not in connected:  # it reports ready again when it reconnects
                fed.rounds.ask_again(make_training_work(run, number), part.site)
            elif reason := check_staleness(run.plan.buffer, round.number - number):
                cancel_training(fed, run, [(number, part)], reason)
            elif part.site not in eligible:
                cancel_training(fed, run, [(number, part)], "the site is excluded from this round's secure aggregation")
        round = await gather_updates(fed, run, round)
        ready = {part.site for _, part in list_buffered(fed, run)}
        if round.reason or ready <= {*protection.list_eligible(run, round.number)}:
            return round
