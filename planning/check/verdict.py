"""The verdict of ``foedus plan check``, and the nearest plan that can run if a plan is refused."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from ...aggregators.aggregator import Aggregator
from ...aggregators.protocols import replace_f
from ...aggregators.registry import aggregator_for
from ...core.configuration import validate
from ...core.notice import Notice
from ...errors import ConfigError, Objection, TooFewUpdates
from ...models.layout import Layout
from ...plan import Plan
from ...privacy.committee.limits import count_replaceable
from ...privacy.committee.network import TYPICAL_LINK, SiteLink
from ...privacy.committee.roster import MAX_CANDIDATES, NUM_MEMBERS
from ..outline import NOMINAL_LAYOUT, RoundOutline
from ..resolver import RunSpec, resolve
from ..review import review_as_strict_site
from .disclosure import count_strict_uploads, describe_disclosure
from .duration import estimate_round_seconds
from .nearest import NearestPlan, find_nearest
from .traffic import RoundTraffic, estimate_round_traffic


@dataclass(frozen=True, slots=True)
class Tolerance:
    """Faults that a round survives.

    Attributes:
        attackers: Sites that may send arbitrary updates. Under gossip, among each site's neighbours.
        dropouts: Sites of a round that may fail to send their update, without a retry.
        offline: Sites of the federation that may be offline when a round starts.
        substitutes: Committee members that may be lost, if the candidates are those that ``roster sign`` proposes
            without hosts. Any site may be a member, so this bounds ``dropouts`` and ``offline``. None in other modes.
        missing_updates: With a committee, the updates that a round may lack while four members stay connected.
    """

    attackers: int
    dropouts: int
    offline: int
    substitutes: int | None = None
    missing_updates: int | None = None


def find_tolerance(outline: RoundOutline) -> Tolerance:
    """Return the faults that the round survives."""
    dropouts = 0
    while dropouts < outline.num_invited - outline.quorum and _survives(outline, dropouts + 1):
        dropouts += 1
    gossip = outline.plan.gossip
    if gossip is None:
        attackers = _count_attackers(aggregator_for(outline.plan.aggregator), outline.num_invited - dropouts)
    else:  # a rule under "leader" does not help against the leader itself
        attackers = gossip.liars if gossip.mixing == "clipped" and outline.num_sites > 2 * gossip.liars + 1 else 0
    offline = outline.num_sites - outline.num_needed
    if outline.plan.protection == "committee":
        dropouts += count_replaceable(outline.plan, outline.num_invited, outline.quorum)
        substitutes = max(0, min(outline.num_sites, MAX_CANDIDATES) - NUM_MEMBERS)
        return Tolerance(attackers, min(dropouts, substitutes), min(offline, substitutes), substitutes, dropouts)
    return Tolerance(attackers, dropouts, offline)


def _survives(outline: RoundOutline, dropouts: int) -> bool:
    session, left = outline.session, outline.num_invited - dropouts
    if session is None:
        return True
    return left >= max(session.needed_survivors, session.needed_acks, session.threshold)


def _count_attackers(aggregator: Aggregator, num_inputs: int) -> int:
    if aggregator.rule.f is not None:
        return aggregator.rule.f
    f = 0
    while f + 1 < num_inputs and _accepts(replace(aggregator, rule=replace_f(aggregator.rule, f + 1)), num_inputs):
        f += 1
    return f


def _accepts(aggregator: Aggregator, num_inputs: int) -> bool:
    try:
        aggregator.require(num_inputs)
    except TooFewUpdates:
        return False
    return True


@dataclass(frozen=True, slots=True)
class Runnable:
    """The terms on which a plan runs.

    Attributes:
        outline: A round with all sites connected.
        learns: What each party learns about the updates.
        tolerance: The faults that a round survives.
        traffic: Bytes per round.
        strict_refusal: Why a site that requires secure aggregation refuses the plan, or None if it takes part.
        notices: The notices that submission would print.
        privacy: The privacy statement, or "" without differential privacy.
        strict_uploads: The updates that a committee round needs if such a site takes part, where that is more than
            ``tolerance`` assumes.
        seconds: The time of a round without training and evaluation, if it can be estimated.
    """

    outline: RoundOutline
    learns: Mapping[str, str]
    tolerance: Tolerance
    traffic: RoundTraffic
    strict_refusal: str | None
    notices: tuple[Notice, ...]
    privacy: str = ""
    strict_uploads: int | None = None
    seconds: float | None = None


@dataclass(frozen=True, slots=True)
class Blocked:
    """Why a plan cannot run.

    Attributes:
        error: The first obstacle.
        refused: Whether submission refuses the plan. Otherwise the run waits for more sites, or for other policies.
        nearest: The nearest plan that can run, if there is one.
    """

    error: ConfigError
    refused: bool
    nearest: NearestPlan | None


def check_plan(
    values: Mapping[str, Any], num_sites: int, layout: Layout = NOMINAL_LAYOUT, link: SiteLink = TYPICAL_LINK
) -> Runnable | Blocked:
    """Check whether a plan can run among ``num_sites`` sites.

    Args:
        values: The plan's TOML values.
        num_sites: Number of sites that train.
        layout: The model's layout.
        link: The slowest site's link.

    Raises:
        ConfigError: The values are not a well-formed plan.
    """
    plan, refused = validate(Plan, values, "the plan"), True
    try:
        spec = resolve(plan, num_sites, layout)
        refused = False
        outline = spec.require_round()
    except ConfigError as error:
        return Blocked(error, refused, find_nearest(values, num_sites, partial(_require_alternative, layout=layout)))
    objections = review_as_strict_site(outline.plan, outline.num_sites)
    return Runnable(
        outline,
        describe_disclosure(outline),
        find_tolerance(outline),
        estimate_round_traffic(outline, link),
        "; ".join(str(each) for each in objections if each.scope == "study") or None,
        (*spec.notices, *_warn_of_metrics(objections)),
        spec.privacy,
        count_strict_uploads(outline),
        estimate_round_seconds(outline, link),
    )


def _warn_of_metrics(objections: list[Objection]) -> Iterator[Notice]:
    for objection in objections:
        if objection.scope == "evaluation":
            yield Notice("evaluation_not_pooled", f"The run would have no evaluation metrics: {objection}.")


def require_runnable(plan: Plan, num_sites: int, layout: Layout = NOMINAL_LAYOUT) -> RoundOutline:
    """Return a plan's round as ``check_plan`` finds it, without calibrating DP noise, or raise ConfigError."""
    return resolve(plan, num_sites, layout, calibrate=False).require_round()


def _require_alternative(plan: Plan, num_sites: int, layout: Layout = NOMINAL_LAYOUT) -> None:
    """Also refuse a robust rule without ``f`` that gets too few inputs to tolerate an attacker."""
    outline = require_runnable(plan, num_sites, layout)
    if plan.aggregator.name != "mean" and plan.aggregator.f is None and not find_tolerance(outline).attackers:
        raise ConfigError(f"{plan.aggregator.name} tolerates no Byzantine site among {num_sites}")


def resolve_or_suggest(
    plan: Plan, num_sites: int, layout: Layout | None = None, *, stated: Collection[str] = ()
) -> RunSpec:
    """Call ``resolve``.

    Raises:
        ConfigError: The plan cannot be run. The hint gives the nearest plan that can.
    """
    try:
        return resolve(plan, num_sites, layout, stated=stated)
    except ConfigError as error:
        if (nearest := find_nearest(_list_stated(plan), num_sites, _require_alternative)) and nearest.changes:
            hint = f"the nearest plan that can run: {nearest.describe(num_sites)}"
            error.hint = f"{error.hint}; {hint}" if error.hint else hint
        raise


def _list_stated(plan: Plan) -> dict[str, Any]:
    """Return TOML values for a plan that arrived in serialised form, which lists every default."""
    values = plan.model_dump(mode="json", exclude_defaults=True)
    values = {key: value for key, value in values.items() if value is not None}  # a table that is left open
    values.pop("defaulted", None)
    if plan.leaves_protection_open:
        values.pop("protection", None)
    if not plan.leaves_rule_open:
        values["aggregator"] = values.get("aggregator", {}) | {"name": plan.aggregator.name}
    else:
        del values["aggregator"]["name"]
    values.setdefault("privacy", "none")
    if plan.privacy is not None:
        values["privacy"]["unit"] = plan.privacy.unit
    if "server_optimizer" in values:
        values["server_optimizer"]["name"] = plan.server_optimizer.name
    return values
