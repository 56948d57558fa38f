"""What is said of a round as it goes on."""

from __future__ import annotations

from collections.abc import Mapping

from ...privacy.accounting.run_account import read_account
from ...protos.messages import Phase
from ..collection import Collection, CollectionDecision
from ..federation import Federation
from ..monitoring.refusals import group_sites
from ..storage.records import Round, UpdateScore


def describe_shortfall(fed: Federation, round: Round, collection: Collection, decision: CollectionDecision) -> str:
    """Why a round has missed its quorum."""
    return (
        f"round {round.number}: {len(collection.accepted)} updates arrived, the quorum is {round.quorum}"
        + format_list("; silent: ", sorted(decision.silent))
        + describe_absent(fed, round)
    )


def describe_absent(fed: Federation, round: Round) -> str:
    """Which sites a round goes without, and why, to be said after what it lacks; "" if there are none."""
    asked = [phase for phase in Phase if phase.trains]
    parts = [p for phase in asked for p in fed.participations.in_phase(round.run, round.number, phase)]
    groups = group_sites((p.site, f"{p.verdict} ({p.code}: {p.reason})") for p in parts if p.code)
    return "".join(f"; {sites} {reason}" for sites, reason in groups)


def describe_commit(round: Round, left_out: Mapping[str, UpdateScore]) -> str:
    """Whose updates a round's model is without, and what the run has cost with it; "" if there is nothing to say."""
    sites = [site if said.score is None else f"{site} (score {said.score:.3g})" for site, said in left_out.items()]
    account = str(read_account(round.account)) if round.account else ""
    return "; ".join(filter(None, (format_list("left out: ", sites), account)))


def format_list(before: str, items: list[str]) -> str:
    """The items after a word or two; "" if there are none."""
    return before + ", ".join(items) if items else ""
