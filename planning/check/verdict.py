"""The verdict of ``foedus plan check``, and the nearest plan that can run if a plan is refused."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from ...core.configuration import validate
from ...core.notice import Notice
from ...errors import ConfigError, Objection
from ...models.layout import Layout
from ...plan import Plan
from ...privacy.committee.network import TYPICAL_LINK, SiteLink
from ..outline import NOMINAL_LAYOUT, RoundOutline
from ..resolver import RunSpec, resolve
from ..review import review_as_strict_site
from .disclosure import count_strict_uploads, describe_disclosure
from .duration import estimate_round_seconds
from .nearest import NearestPlan, find_nearest
from .tolerance import Tolerance, find_tolerance
from .traffic import RoundTraffic, estimate_round_traffic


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
    """Check whether a plan can run among ``num_sites`` sites with default policies.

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
    if plan.protection_is_auto:  # under gossip it selects "none", which is the default
        values["protection"] = "auto"
    if plan.privacy is not None:
        values["privacy"]["unit"] = plan.privacy.unit
    if "server_optimizer" in values:
        values["server_optimizer"]["name"] = plan.server_optimizer.name
    return values
