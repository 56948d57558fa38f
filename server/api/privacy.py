"""The privacy statement of a run, from its plan, its privacy account and the sites' ledger reports."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, fields
from decimal import ROUND_CEILING, Context
from typing import TYPE_CHECKING, Any, get_args

from ...planning.privacy_statement import SEVERAL_SITES, describe_planned_site_level, describe_targets
from ...privacy.accounting.run_account import read_account
from ...privacy.accounting.several_sites import bound_several_sites
from ...privacy.guarantee import Guarantee, Unit, find_weakest
from ...privacy.lineage import read_lineage

if TYPE_CHECKING:
    from ...protos.messages import PrivacyReport

MAX_NAMED = 10  # site names listed in a privacy statement


@dataclass(frozen=True, slots=True)
class PrivacyLoss:
    """The ε of a run's training, as far as it is known.

    Attributes:
        epsilon: None if a report is missing, and infinite without a guarantee.
        note: The privacy unit, and the limits of the guarantee.
    """

    epsilon: float | None = None
    note: str = ""


def read_guarantees(
    reports: Mapping[str, PrivacyReport],
    work: Collection[tuple[str, str, str, int]],
    unevaluated: Collection[str] = (),
) -> dict[str, Guarantee | None]:
    """Return each site's differential privacy guarantee.

    A site maps to None if the server accepted work from it that its latest report does not cover, or if it has
    no report and the server received work that was late or rejected.

    Args:
        reports: The latest report of each site.
        work: The site, phase, verdict and round of the run's participations. The latest of each kind is enough.
        unevaluated: The sites whose evaluations were all empty, so that their ledgers had nothing to charge.
    """
    guarantees: dict[str, Guarantee | None] = {
        site: Guarantee(**{key.name: getattr(report, key.name) for key in fields(Guarantee)})
        for site, report in reports.items()
    }
    # Asynchronous secure aggregation trains in "prepare" and uploads later. The privacy loss belongs to the former.
    training = "prepare" if any(phase == "prepare" for _, phase, _, _ in work) else "train"
    for site, phase, verdict, number in work if reports else ():
        if phase == "evaluate" and site in unevaluated:
            continue
        if verdict == "accepted" and phase in (training, "evaluate"):
            report = reports.get(site)
            if report is None or report.round < number or (phase == "evaluate" and report.held_out_epsilon is None):
                guarantees[site] = None
        elif verdict in ("late", "rejected"):
            guarantees.setdefault(site, None)
    return dict(sorted(guarantees.items()))


def describe_privacy(
    plan: Mapping[str, Any],
    accounts: Sequence[str],
    guarantees: Mapping[str, Guarantee | None] | None = None,
    calibrated_rounds: int = 0,
    lineage_json: str = "",
) -> str:
    """Return a run's privacy statement, or "" if it uses no differential privacy.

    Args:
        plan: The run's plan as JSON.
        accounts: Site-level privacy account of each round, "" if its model has no noise.
        guarantees: Result of ``read_guarantees``.
        calibrated_rounds: Rounds over which a target ε is spread, if the run was extended.
        lineage_json: The runs that produced the initial model, as in ``RunDetails``.
    """
    records = _describe_ledgers(guarantees or {}) or describe_targets(plan, calibrated_rounds or plan["rounds"])
    site_level = _describe_site_level(plan, accounts)
    earlier = _describe_lineage(lineage_json, guarantees or {} if records else None, accounts if site_level else None)
    return ". ".join(filter(None, (site_level, records, _describe_several_sites(guarantees or {}), earlier)))


def read_site_level(accounts: Sequence[str]) -> tuple[float, float] | None:
    """Return the site-level ε and δ of the last round that has a privacy account, if any."""
    account = next((read_account(text) for text in reversed(accounts) if text), None)
    return None if account is None else (account.epsilon, account.delta)


def find_privacy_loss(
    plan: Mapping[str, Any], site_epsilon: float | None, guarantees: Mapping[str, Guarantee | None]
) -> PrivacyLoss:
    """Return the site-level ε if a run has one, and otherwise the largest training ε of its sites."""
    if site_epsilon is not None:
        return PrivacyLoss(site_epsilon, "per site")
    known = [one for one in guarantees.values() if one is not None]
    if not known or len(known) < len(guarantees):
        is_planned = plan["privacy"] or plan["secure"].get("noise", "none") != "none"
        return PrivacyLoss(None if is_planned else math.inf)
    notes = [f"per {' or '.join(sorted({one.unit for one in known}))}"]
    if any(one.colluders is not None for one in known):
        notes.append("with shared noise")
    if any(one.held_out_epsilon == math.inf for one in known):
        notes.append("exact evaluation")
    return PrivacyLoss(max(one.training_epsilon for one in known), ", ".join(notes))


def combine_guarantees(lineage_json: str, guarantees: Mapping[str, Guarantee | None]) -> dict[str, Guarantee | None]:
    """Return each site's guarantee for a run together with the runs that produced its initial model."""
    lineage = read_lineage(lineage_json)
    own = guarantees or dict.fromkeys(lineage.sites)  # without any report, the sites' work may be unaccounted for
    return dict(lineage.extend("", own, None).sites)


def describe_runs(runs: Sequence[str]) -> str:
    """Name earlier runs."""
    return f"run {runs[0]}" if len(runs) == 1 else f"runs {_list_names(runs)}"


def _describe_lineage(
    lineage_json: str, guarantees: Mapping[str, Guarantee | None] | None, accounts: Sequence[str] | None
) -> str:
    """State the combined guarantee of each kind that the run has. The argument for any other kind is None."""
    lineage, parts = read_lineage(lineage_json), []
    if not lineage.runs:
        return ""
    if accounts is not None:
        total = lineage.extend("", {}, read_site_level(accounts) or (0.0, 0.0)).site_level
        parts.append(f"ε = {total[0]:.4g} at δ = {total[1]:g} for each site" if total else "no site-level guarantee")
    if guarantees is not None:
        parts.append(_describe_combined(combine_guarantees(lineage_json, guarantees)))
    runs = describe_runs(lineage.runs)
    return f"together with {runs}, from which the initial model comes: {'; '.join(parts)}" if parts else ""


def _describe_combined(guarantees: Mapping[str, Guarantee | None]) -> str:
    if exposed := [site for site, one in guarantees.items() if one and math.isinf(one.training_epsilon)]:
        return f"no combined guarantee, because exact results left {_list_names(exposed)}"
    parts = []
    if weakest := _describe_weakest(guarantees):
        parts.append(f"{weakest} (the sum over the runs; 'foedus ledger show' at a site has a tighter total)")
    if unknown := [site for site, one in guarantees.items() if one is None]:
        parts.append(f"unknown for {_list_names(unknown)}, where a report is missing or the runs' privacy units differ")
    return "; ".join(parts) or "unknown"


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
    units = " or ".join(sorted({one.unit for one in known}))
    return (
        f"{_describe_weakest(guarantees)} (this run alone, the weakest of {len(known)} sites' ledgers; neighbours: "
        f"zero out one {units} in the data that one site's task returns; their number and "
        "whether the sets overlap are public)"
        + (f"; unknown for {_list_names(missing)}, whose ledgers have not reported" if missing else "")
    )


def _describe_several_sites(guarantees: Mapping[str, Guarantee | None]) -> str:
    """State the guarantee of a person at two or three sites if the noise is shared, because then ε does not add up."""
    known = [one for one in guarantees.values() if one is not None]
    if all(one.colluders is None for one in known):
        return ""
    if len(known) < max(3, len(guarantees)) or any(math.isinf(one.unconditional_epsilon) for one in known):
        return f"with shared noise, {SEVERAL_SITES}"
    two, three = (
        f"ε = {_round_up(epsilon, 3):g} at δ = {_round_up(delta, 2):g}"
        for epsilon, delta in (bound_several_sites(known, 2), bound_several_sites(known, 3))
    )
    each = "" if all(one.unit == "person" for one in known) else " (one example at each)"
    return (
        f"with shared noise, a person with training records at two sites{each} has at most {two} in this run, "
        f"and at three sites {three}"
    )


def _round_up(value: float, digits: int) -> float:
    return float(Context(digits, ROUND_CEILING).create_decimal(f"{value:.12g}"))


def _describe_weakest(guarantees: Mapping[str, Guarantee | None]) -> str:
    """State the weakest guarantee of each privacy unit, and name its sites if the units differ."""
    parts, num_known = [], sum(one is not None for one in guarantees.values())
    for unit in get_args(Unit):
        if own := {site: one for site, one in guarantees.items() if one is not None and one.unit == unit}:
            weakest = find_weakest(own.values())
            separate = sum(one.disjoint and one.held_out_epsilon is not None for one in own.values())
            mixed = f", except at {separate} of the sites, where they are assumed to be disjoint" if separate else ""
            where = "" if len(own) == num_known else f"at {_list_names(list(own))}, "
            parts.append(f"{where}{weakest}{'' if weakest.disjoint else mixed}")
    return "; ".join(parts)


def _list_names(names: Sequence[str]) -> str:
    return ", ".join(names[:MAX_NAMED]) + (", …" if len(names) > MAX_NAMED else "")
