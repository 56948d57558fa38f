"""Send a round's training or evaluation requests to the sites, and collect their responses."""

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
    """Call ``send_assignments``, then wait until enough sites have responded or the rest have timed out."""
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
    """Send the assignment to the sites in ``parts`` that have not responded, and return the collection to wait on.

    Args:
        target: The number of responses that ends the wait immediately.
        quorum: The minimum number of responses.
        indispensable: A site whose response is required, such as the rule's reference site.
    """
    cohort = run.plan.cohort
    ends = fed.clock.monotonic() + (cohort.round_seconds or float("inf"))
    collection = Collection(target, quorum, cohort.deadline_seconds, ends, indispensable)
    collection.accepted.update(p.site for p in parts if p.verdict is Verdict.ACCEPTED)
    asked = [p.site for p in parts if p.verdict is Verdict.ASKED]
    collection.ask(asked, fed.clock.monotonic())
    if asked:
        assignment = build_assignment(fed, run, round, work.phase)
        for site in asked:
            fed.sessions.send(site, assignment)
    return collection
