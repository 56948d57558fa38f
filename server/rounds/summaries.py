"""Round summaries for events and failure reasons."""

from __future__ import annotations

from collections.abc import Mapping

from ...plan import Cohort
from ...privacy.accounting.run_account import read_account
from ..collection import Collection, CollectionDecision
from ..federation import Federation
from ..monitoring.refusals import group_sites
from ..storage.records import Round, UpdateScore
from .objections import describe_refusal
from .shortfall import list_training_parts


def describe_shortfall(fed: Federation, round: Round, collection: Collection, decision: CollectionDecision) -> str:
    """Explain why a round missed its quorum."""
    return (
        f"round {round.number}: {len(collection.accepted)} updates arrived, the quorum is {round.quorum}"
        + format_list("; silent: ", sorted(decision.silent))
        + describe_absent(fed, round)
    )


def describe_timeout(cohort: Cohort, *, overdue: bool) -> str:
    """Explain why a site timed out: by inactivity or, if ``overdue``, at the round's time limit."""
    if not overdue:
        return f"no progress for {cohort.deadline_seconds:g} s"
    return (
        f"not finished within the time limit (cohort.{'round_seconds' if cohort.round_seconds else 'straggler_factor'})"
    )


def describe_absent(fed: Federation, round: Round) -> str:
    """List the sites that have an error code, with their reasons, as a suffix for a failure message."""
    parts = list_training_parts(fed, round)
    groups = group_sites((p.site, f"{p.verdict} ({describe_refusal(p)})") for p in parts if p.code)
    return "".join(f"; {sites} {reason}" for sites, reason in groups)


def describe_commit(round: Round, excluded: Mapping[str, UpdateScore]) -> str:
    """Describe a committed round's excluded updates and cumulative privacy loss, if any."""
    sites = [site if entry.score is None else f"{site} (score {entry.score:.3g})" for site, entry in excluded.items()]
    account = str(read_account(round.account)) if round.account else ""
    return "; ".join(filter(None, (format_list("excluded: ", sites), account)))


def format_list(before: str, items: list[str]) -> str:
    """Join the items after the prefix ``before``, or return "" if there are none."""
    return before + ", ".join(items) if items else ""
