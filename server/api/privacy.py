"""The privacy statement of a run, from its plan, its privacy account and the sites' ledger reports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ...planning.privacy_statement import describe_planned_site_level, describe_targets
from ...privacy.accounting.run_account import read_account
from ...privacy.guarantee import Guarantee, find_weakest

MAX_NAMED = 10  # site names listed in a privacy statement


def read_guarantees(run: Any) -> dict[str, Guarantee | None]:
    """Return each site's differential privacy guarantee from a ``Run`` message that includes its rounds.

    A site maps to None if the server accepted work from it that its latest report does not cover, or if it has
    no report and the server received work that was late or rejected.
    """
    from ...protos.v1.common_pb2 import PHASE_EVALUATE, PHASE_PREPARE, PHASE_TRAIN

    reports = run.privacy_reports
    guarantees: dict[str, Guarantee | None] = {
        site: Guarantee(
            training_epsilon=report.training_epsilon,
            held_out_epsilon=report.held_out_epsilon if report.HasField("held_out_epsilon") else None,
            delta=report.delta,
            disjoint=report.disjoint,
        )
        for site, report in reports.items()
    }
    parts = [(round.number, part) for round in run.rounds for part in round.participations] if reports else []
    # Asynchronous secure aggregation trains in PREPARE and uploads later. The privacy loss belongs to the former.
    training = PHASE_PREPARE if any(part.phase == PHASE_PREPARE for _, part in parts) else PHASE_TRAIN
    for number, part in parts:
        if part.verdict == "accepted" and part.phase in (training, PHASE_EVALUATE):
            report = reports.get(part.site)
            current = report is not None and report.round >= number
            if not current or (part.phase == PHASE_EVALUATE and not report.HasField("held_out_epsilon")):
                guarantees[part.site] = None
        elif part.verdict in ("late", "rejected"):
            guarantees.setdefault(part.site, None)
    return dict(sorted(guarantees.items()))


def describe_privacy(
    plan: Mapping[str, Any],
    accounts: Sequence[str],
    guarantees: Mapping[str, Guarantee | None] | None = None,
    calibrated_rounds: int = 0,
) -> str:
    """Return a run's privacy statement, or "" if it uses no differential privacy.

    Args:
        plan: The run's plan as JSON.
        accounts: Site-level privacy account of each round, "" if its model has no noise.
        guarantees: Result of ``read_guarantees``.
        calibrated_rounds: Rounds over which a target ε is spread, if the run was extended.
    """
    records = _describe_ledgers(guarantees or {}) or describe_targets(plan, calibrated_rounds or plan["rounds"])
    return ". ".join(filter(None, (_describe_site_level(plan, accounts), records)))


def _describe_site_level(plan: Mapping[str, Any], accounts: Sequence[str]) -> str:
    if any(accounts):
        exact = "training metrics and example counts" if plan["protection"] == "none" else ""
        outside = " or ".join(filter(None, ("evaluation" if plan["evaluation"]["every"] else "", exact)))
        account = read_account([account for account in accounts if account][-1])
        text = f"{account}; this covers the models, not {outside}" if outside else str(account)
        if plan["privacy"] is not None and plan["privacy"]["unit"] == "site":
            text += "; the guarantee does not hold against the server, so the sites' ledgers do not count it"
        return text
    return describe_planned_site_level(plan)


def _describe_ledgers(guarantees: Mapping[str, Guarantee | None]) -> str:
    known = [one for one in guarantees.values() if one is not None]
    if not known:
        return ""
    missing = [site for site, one in guarantees.items() if one is None]
    names = ", ".join(missing[:MAX_NAMED]) + (", …" if len(missing) > MAX_NAMED else "")
    weakest = find_weakest(known)
    separate = sum(one.disjoint and one.held_out_epsilon is not None for one in known)
    mixed = f", except at {separate} of the sites, where they are assumed to be disjoint" if separate else ""
    return (
        f"{weakest}{'' if weakest.disjoint else mixed} (this run alone, the weakest of {len(known)} sites' ledgers; "
        "neighbours: add or remove one record; training set sizes and whether the sets overlap are public)"
        + (f"; unknown for {names}, whose ledgers have not reported" if missing else "")
    )
