"""Send a round's training or evaluation requests to the sites, and collect their responses."""

from __future__ import annotations

from ...protos.messages import Phase, Work
from ..collection import (
    LENIENCE,
    Collection,
    StragglerLimit,
    choose_lenience,
    count_half,
    limit_stragglers,
)
from ..federation import Federation
from ..storage.records import Participation, Round, RoundState, Run, Verdict
from .assignments import build_assignment


async def collect_responses(
    fed: Federation, run: Run, round: Round, work: Work, parts: list[Participation]
) -> Collection:
    """Call ``send_assignments``, then wait until all sites have responded or timed out."""
    collection = send_assignments(fed, run, round, work, parts, target=len(parts), quorum=0)
    await fed.collector.collect(work, collection)
    return collection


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
    collection.limits = _choose_limits(fed, run, round, work, len(parts), resumed=bool(collection.accepted))
    asked = [p.site for p in parts if p.verdict is Verdict.ASKED]
    collection.ask(asked, fed.clock.monotonic())
    if asked:
        assignment = build_assignment(fed, run, round, work.phase)
        for site in asked:
            fed.sessions.send(site, assignment)
    return collection


def find_start(fed: Federation, unix_seconds: float, *, resumed: bool) -> float:
    """Return the monotonic time from which a straggler limit measures.

    A ``resumed`` collection has responses from before a restart or a retry, and measures from ``unix_seconds``.
    """
    return fed.clock.monotonic() - (max(0.0, fed.clock.now() - unix_seconds) if resumed else 0.0)


def _choose_limits(
    fed: Federation, run: Run, round: Round, work: Work, num_asked: int, *, resumed: bool
) -> list[StragglerLimit]:
    cohort, half, lenience = run.plan.cohort, count_half(num_asked), choose_lenience(run.plan)
    if work.phase is Phase.TRAIN:  # a Poisson sample has no quorum
        started = find_start(fed, round.started, resumed=resumed)
        return limit_stragglers(cohort, round.quorum or half, started, lenience if round.quorum else 1)
    if run.plan.buffer is not None and (newest := fed.rounds.last(run.id)) and newest.state is RoundState.COLLECTING:
        return []  # a background evaluation holds up nothing
    # Evaluation and gossip mixing can finish without the quorum, so they are limited even if it never responds.
    started = find_start(fed, round.finished or round.started, resumed=resumed)
    lenient = limit_stragglers(cohort, half, started, LENIENCE)
    if run.plan.buffer is not None and cohort.quorum is None:  # its sites are expected to differ widely in speed
        return lenient
    return lenient + limit_stragglers(cohort, max(round.quorum, half), started, lenience)
