"""Suspension and resumption of a failed run.

A failed run keeps its open round at the server and at the sites. Resuming it is another attempt at that round:
finished training is reused, masks are fresh, and sites apply the same checks as to any retry.
"""

from __future__ import annotations

from ...protos.messages import Outcome, Phase, Release, Work
from ..federation import Federation
from ..rounds.buffer import list_training, make_training_work
from ..rounds.protection import get_protection
from ..storage.records import RoundState, Run, Verdict
from ..storage.retries import list_past_uploaders


def cancel_unfinished(fed: Federation, run: Run) -> None:
    """Stop the training that is still under way in a failed run, and let sites keep what they have finished.

    DP-SGD training is already charged, so it may finish.
    """
    round = fed.rounds.last(run.id)
    if round is None:
        return
    work = Work(run.id, round.number, Phase.TRAIN)
    if run.plan.gossip is not None:
        # Sites drop all messages of a released round. Releasing the last finished one only ends their exchanges, and
        # their duty to hand over the model before leaving.
        work = Work(run.id, round.number - (round.state is not RoundState.EVALUATED), Phase.TRAIN)
        mixing = fed.participations.list_since(Work(run.id, 1, Phase.MIX), verdict=Verdict.ASKED)
        unfinished = [(work, site) for site in round.available - {part.site for _, part in mixing} if work.round]
    elif run.plan.example_privacy is not None:
        return
    elif run.plan.buffer is not None:
        unfinished = [(make_training_work(run, number), part.site) for number, part in list_training(fed, run)]
    else:
        # A site never trains again in a round that was released after the server accepted its update.
        finished = list_past_uploaders(fed.runs.store, work) | fed.secagg.list_ready(work)
        parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
        unfinished = [
            (work, part.site) for part in parts if part.verdict is Verdict.ASKED and part.site not in finished
        ]
    for each, site in unfinished:
        fed.sessions.send(site, Release(each, Outcome.CANCELLED, run.reason))


def prepare_resume(fed: Federation, run: Run) -> None:
    """Make a failed run's open round start another attempt, unless its sum is already being unmasked.

    Raises:
        RunStateError: Continuing could reveal an update.
    """
    round = fed.rounds.last(run.id)
    if round is not None:
        get_protection(fed, round.protection).prepare_resume(run, round)
