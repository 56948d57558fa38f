"""The end of a synchronous round's collection, after which its set of updates is fixed."""

from __future__ import annotations

from collections.abc import Mapping

from ...protos.messages import Outcome, Phase, Release, Work
from ..collection import Collection, CollectionDecision
from ..federation import Federation
from ..storage.records import Round, Run
from .dp_step import new_noise_secret
from .summaries import describe_timeout, format_list


def explain_pending(fed: Federation, run: Run, collection: Collection, decision: CollectionDecision) -> dict[str, str]:
    """Return the reason for each site that had not responded when the collection closed."""
    silent = describe_timeout(run.plan.cohort, overdue=fed.clock.monotonic() >= collection.ends)
    pending = sorted(collection.open_sites)
    return {site: silent if site in decision.silent else "still training when the round closed" for site in pending}


def close_round(fed: Federation, run: Run, round: Round, absent: Mapping[str, str]) -> Round:
    """Close a round and release the ``absent`` sites, which are given with their reasons."""
    work, pending = Work(run.id, round.number, Phase.TRAIN), sorted(absent)
    round = fed.rounds.close(run.id, round.number, absent, new_noise_secret(run))
    for site in pending:
        fed.metrics.count_absent(site)
    if run.plan.cohort.late == "drop":
        for site in pending:
            fed.sessions.send(site, Release(work, Outcome.LATE, f"round {round.number} has closed"))
    fed.feed.publish("round_closed", run=run.id, round=round.number, detail=format_list("absent: ", pending))
    return round
