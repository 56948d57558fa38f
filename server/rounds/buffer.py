"""The buffer of an asynchronous run, read from the records: who is at work from which model, whose update waits.

A round is what fills the buffer once. A site trains in the round in which it was asked, however many rounds pass
meanwhile, and is asked again only after its update is in a model: so it has one order, or one update, at a time.
"""

from __future__ import annotations

from dataclasses import dataclass

from ...plan import Buffer
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..model_update.staleness import tabulate_staleness_weights
from ..storage.records import Participation, Round, RoundState, Run, Verdict

BufferEntry = tuple[int, Participation]  # with the round in which the site was asked


@dataclass(frozen=True, slots=True)
class LastAssignment:
    """When a site was asked last: in which round, and at which clock."""

    round: int
    clock: int


def make_training_work(run: Run, number: int) -> Work:
    """What a site of an asynchronous run is asked to do in a round, to be done whenever it can.

    Under protection its update stays where it is, until a secure sum asks for it (``coordinators.readiness``).
    """
    return Work(run.id, number, Phase.TRAIN if run.plan.protection == "none" else Phase.PREPARE)


def find_target_round(round: Round) -> int:
    """The round that an update which comes now counts in, if ``round`` is the newest."""
    return round.number if round.state is RoundState.COLLECTING else round.number + 1


def check_staleness(buffer: Buffer, delay: int) -> str:
    """Why an update from the model of ``delay`` models ago is not taken; "" if it is."""
    if delay <= buffer.max_staleness:
        return ""
    return f"its model is {delay} models old, buffer.max_staleness is {buffer.max_staleness}"


def list_training(fed: Federation, run: Run, site: str | None = None) -> list[BufferEntry]:
    """Each site that was asked to train and has not answered; or one alone, if it is such."""
    return _parts(fed, run, site=site, verdict=Verdict.ASKED)


def list_buffered(fed: Federation, run: Run, site: str | None = None) -> list[BufferEntry]:
    """Each update that was accepted and is in no model yet; or that of one site alone."""
    newest = fed.rounds.last(run.id)
    under_way = newest.number if newest and newest.state in (RoundState.COLLECTING, RoundState.CLOSED) else None
    accepted = _parts(fed, run, site=site, verdict=Verdict.ACCEPTED)
    return [(number, part) for number, part in accepted if part.combined_in in (None, under_way)]


def weigh_by_staleness(fed: Federation, run: Run, round: Round) -> dict[str, int]:
    """What each prepared update that a round asks for weighs for its model's age, by site; empty for other rounds."""
    if run.plan.buffer is None or run.plan.protection == "none":
        return {}
    weights, asked = tabulate_staleness_weights(run.plan.buffer), list_buffered(fed, run)
    return {part.site: weights[round.number - number] for number, part in asked if part.combined_in == round.number}


def list_busy(fed: Federation, run: Run) -> set[str]:
    """The sites that have an order, or an update in the buffer; none of a synchronous run."""
    return {part.site for _, part in (*list_training(fed, run), *list_buffered(fed, run))}


def find_last_assignments(fed: Federation, run: Run, round: Round) -> dict[str, LastAssignment]:
    """The last turn of each site that had one; lately, unless it may be held back for longer (``clocks``)."""
    assert run.plan.buffer is not None  # noqa: S101  (the plan of an asynchronous run)
    lately = round.number - run.plan.buffer.max_staleness - 1
    first = make_training_work(run, lately if run.plan.buffer.max_lead is None else 1)
    return {site: LastAssignment(*turn) for site, turn in fed.participations.last_asked(first).items()}


def list_aggregated(fed: Federation, run: Run, round: Round) -> list[BufferEntry]:
    """The updates that the model of ``round`` is made of, by site name."""
    found = [(number, part) for number, part in _parts(fed, run, combined_in=round.number) if part.sha256]
    return sorted(found, key=lambda each: each[1].site)


def _parts(
    fed: Federation,
    run: Run,
    *,
    site: str | None = None,
    verdict: Verdict | None = None,
    combined_in: int | None = None,
) -> list[BufferEntry]:
    newest = fed.rounds.last(run.id) if run.plan.buffer is not None else None
    if newest is None or run.plan.buffer is None:
        return []
    # One round more than may count: its sites have yet to be told so.
    first = make_training_work(run, newest.number - run.plan.buffer.max_staleness - 1)
    return fed.participations.list_since(first, site=site, verdict=verdict, combined_in=combined_in)


def delete_aggregated(fed: Federation, run: Run, round: Round, buffer: Buffer) -> None:
    """Remove the updates that are in the model of ``round``, and whatever came for rounds that are too old by now."""
    for number, part in list_aggregated(fed, run, round):
        fed.inbox.update(run.id, number, part.site).unlink(missing_ok=True)
    fed.inbox.forget_round(run.id, round.number - buffer.max_staleness)
