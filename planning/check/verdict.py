"""The checks that ``foedus plan check`` and submission share."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from ...core.configuration import validate, validate_json
from ...core.notice import Notice
from ...errors import ConfigError
from ...layout import Layout
from ...plan import Plan
from ..notices.secagg import describe_submission
from ..notices.sources import PLAN_SOURCES
from ..validation import fit_plan, prepare_plan, validate_layout
from .disclosure import describe_disclosure, find_strict_refusal
from .nearest import NearestPlan, find_nearest
from .outline import RoundOutline, make_flat_layout, outline_round
from .tolerance import Tolerance, find_tolerance
from .traffic import RoundTraffic, estimate_round_traffic

NOMINAL_LAYOUT = make_flat_layout(10**6)  # stands in for a model whose size is unknown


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
    """

    outline: RoundOutline
    learns: Mapping[str, str]
    tolerance: Tolerance
    traffic: RoundTraffic
    strict_refusal: str | None
    notices: tuple[Notice, ...]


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


def check_plan(values: Mapping[str, Any], num_sites: int, layout: Layout = NOMINAL_LAYOUT) -> Runnable | Blocked:
    """Check whether a plan can run among ``num_sites`` sites with default policies.

    Args:
        values: The plan's TOML values.
        num_sites: Number of sites that train.
        layout: The model's layout.

    Raises:
        ConfigError: The values are not a well-formed plan.
    """
    submitted, refused = _transmit(validate(Plan, values, "the plan")), True
    try:
        plan = prepare_plan(submitted, num_sites)
        _validate_model(plan, layout)
        refused = False
        outline = outline_round(plan, num_sites, layout)
    except ConfigError as error:
        return Blocked(error, refused, find_nearest(values, num_sites, partial(_require_alternative, layout=layout)))
    notices = (*describe_submission(submitted, plan, num_sites), *(n for source in PLAN_SOURCES for n in source(plan)))
    return Runnable(
        outline,
        describe_disclosure(outline),
        find_tolerance(outline),
        estimate_round_traffic(outline),
        find_strict_refusal(outline),
        notices,
    )


def require_runnable(plan: Plan, num_sites: int, layout: Layout = NOMINAL_LAYOUT) -> RoundOutline:
    """Return a plan's round as ``check_plan`` finds it, without calibrating DP noise, or raise ConfigError."""
    plan = fit_plan(_transmit(plan), num_sites)
    _validate_model(plan, layout)
    return outline_round(plan, num_sites, layout)


def _validate_model(plan: Plan, layout: Layout) -> None:
    validate_layout(plan, layout, size_only=layout == make_flat_layout(layout.num_trainable))


def _require_alternative(plan: Plan, num_sites: int, layout: Layout = NOMINAL_LAYOUT) -> None:
    """Also refuse a robust rule without ``f`` that gets too few inputs to tolerate an attacker."""
    outline = require_runnable(plan, num_sites, layout)
    if plan.aggregator.name != "mean" and plan.aggregator.f is None and not find_tolerance(outline).attackers:
        raise ConfigError(f"{plan.aggregator.name} tolerates no Byzantine site among {num_sites}")


def accept_plan(submitted: Plan, num_sites: int) -> Plan:
    """Return the plan that a run stores, in a federation of ``num_sites`` sites (0 if none has enrolled).

    Raises:
        ConfigError: The plan cannot be run. The hint gives the nearest plan that can.
    """
    try:
        return prepare_plan(submitted, num_sites)
    except ConfigError as error:
        if (nearest := find_nearest(_list_stated(submitted), num_sites, _require_alternative)) is None:
            raise
        hint = f"the nearest plan that can run: {nearest.describe(num_sites)}"
        raise ConfigError(str(error), hint=f"{error.hint}; {hint}" if error.hint else hint) from None


def check_federation(plan: Plan, num_sites: int, layout: Layout) -> Iterator[Notice]:
    """Warn if an accepted plan with secure aggregation cannot run among the enrolled sites with default policies."""
    if plan.protection == "none" or not num_sites:
        return
    try:
        outline_round(plan, num_sites, layout)
    except ConfigError as error:
        text = f"With the sites enrolled at submission, no round can finish: {error}. See 'foedus plan check'."
        yield Notice("plan_blocked", text)


def _transmit(plan: Plan) -> Plan:
    """Return the plan as the server receives it. Serialization turns some derived defaults into stated values."""
    return validate_json(Plan, plan.model_dump_json(exclude={"model"}), "the plan")


def _list_stated(plan: Plan) -> dict[str, Any]:
    """Return TOML values for a plan that arrived in serialised form, which lists every default."""
    values = plan.model_dump(mode="json", exclude_defaults=True)
    if plan.privacy is not None:
        values["privacy"]["unit"] = plan.privacy.unit
    if "server_optimizer" in values:
        values["server_optimizer"]["name"] = plan.server_optimizer.name
    return values
