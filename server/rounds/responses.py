"""Asking the sites of a round for something, and waiting for their answers."""

from __future__ import annotations

from ...protos.messages import Work
from ..collection import Collection, CollectionDecision
from ..federation import Federation
from ..storage.records import Participation, Round, Run, Verdict
from .assignments import build_assignment


async def collect_responses(
    fed: Federation,
    run: Run,
    round: Round,
    work: Work,
    parts: list[Participation],
    *,
    target: int,
    quorum: int,
    indispensable: str | None = None,
) -> tuple[Collection, CollectionDecision]:
    """As ``ask``, and wait until enough have answered, or nobody else will."""
    collection = send_assignments(
        fed, run, round, work, parts, target=target, quorum=quorum, indispensable=indispensable
    )
    return collection, await fed.collector.collect(work, collection)


def send_assignments(
    fed: Federation,
    run: Run,
    round: Round,
    work: Work,
    parts: list[Participation],
    *,
    target: int,
    quorum: int,
    indispensable: str | None = None,
) -> Collection:
    """Tell those who have not answered what they are asked; the collection of what they will answer.

    Args:
        fed, run, round: where.
        work: what they are asked.
        parts: whom.
        target: so many answers end it at once.
        quorum: so many suffice.
        indispensable: the site without whose answer none of it is of use, if there is one.
    """
    cohort = run.plan.cohort
    ends = fed.clock.monotonic() + (cohort.round_seconds or float("inf"))
    collection = Collection(target, quorum, cohort.deadline_seconds, ends, indispensable)
    collection.accepted.update(p.site for p in parts if p.verdict is Verdict.ACCEPTED)
    asked = [p.site for p in parts if p.verdict is Verdict.ASKED]
    collection.ask(asked, fed.clock.monotonic())
    if asked:
        order = build_assignment(fed, run, round, work.phase)
        for site in asked:
            fed.sessions.send(site, order)
    return collection
