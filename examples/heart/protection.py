"""The heart demo's choice of secure aggregation, and its explanation of who learns what."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from ...core import configuration
from ...plan import Plan
from ...privacy.committee.limits import TRUST_MODEL, describe_opened, find_exposure

SECAGG_NOTE = (
    "Secure aggregation is on. The server sees the sum of the hospitals' updates and their pooled metrics, but "
    "nothing per hospital. Two colluding hospitals would learn the sum of the other two."
)
NO_SECAGG_NOTE = "This run has no secure aggregation: the server sees each hospital's updates and metrics."
GOSSIP_NOTE = (
    "Each hospital exchanges encrypted models with two neighbours and averages them. The server coordinates the "
    "rounds and sees only the initial model."
)
ASYNCHRONOUS_NOTE = (
    "Secure aggregation is on. The server sees the sum of each buffer of {size} updates and the pooled metrics. "
    "Hospitals that collude learn the sum of the other updates in a buffer."
)


def choose_protection(plan: Plan, **changes: Any) -> Plan:
    """Return the plan with ``changes`` and ``protection = "auto"``: masks for the mean, or else the committee.

    The limits in ``secure`` are derived anew, because their defaults depend on the cohort.
    """
    values = plan.model_copy(update=changes).model_dump() | {"protection": "auto", "secure": {}}
    return configuration.validate(Plan, values, "the demo's plan")


def describe_protection(plan: Plan, num_sites: int, candidates: Sequence[str]) -> str:
    """Name the plan's protection and say who learns what. ``candidates`` are the committee's display names."""
    if plan.gossip:
        note = GOSSIP_NOTE
    elif plan.protection == "committee":
        note = _describe_committee(plan, plan.buffer.size if plan.buffer else num_sites, candidates)
    elif plan.protection == "masks":
        note = ASYNCHRONOUS_NOTE.format(size=plan.buffer.size) if plan.buffer else SECAGG_NOTE
    else:
        note = NO_SECAGG_NOTE
    return f'Protection: "{plan.protection}". {note}'


def _describe_committee(plan: Plan, num_updates: int, candidates: Sequence[str]) -> str:
    rule = plan.aggregator.name
    revealed = ", ".join(filter(None, ["its result", describe_opened(plan.aggregator)]))
    text = (
        f"Four of the candidates ({', '.join(candidates)}) compute {rule} on secret-shared updates. "
        f"The server sees only {revealed}. {TRUST_MODEL}"
    )
    exposure = find_exposure(plan.aggregator, num_updates)
    return f"{text} Note that {exposure.reason}." if exposure else text
