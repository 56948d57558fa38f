"""The secure aggregation modes that ``Plan.protection`` can name, and the properties that other code may rely on.

Code outside a mode's own folders reads these properties, or calls the mode's object at the server or the site. It does
not compare names.
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass
from enum import StrEnum


class Access(StrEnum):
    """Capabilities of a secure aggregation mode. Each value is the wording used in error messages."""

    SINGLE_UPDATES = "individual updates at the server"
    COMPARISON = "a comparison of individual updates"
    VECTORS = "individual updates or group means to mix"
    NORMS = "the norms of the updates"
    CLIPPING = "updates that are clipped to a norm"
    EXAMPLE_WEIGHTS = "a mean weighted by example counts"
    MASKED_SUM = "a masked sum of all updates"
    ONE_SUM = "one sum as the only result"
    EXTRAS = "further sums beside the update"
    NOISED_EXTRAS = "differentially private statistics beside the update"
    MODEL = "a model that the server can read"


@dataclass(frozen=True, slots=True)
class ProtectionMode:
    """A secure aggregation mode.

    Attributes:
        provides: What the settings of a plan can count on (``planning.capabilities``). Other settings are refused.
        nature: A clause that explains why it provides no more.
        hides_updates: The server sees no single update, and no site's example count or training metrics. Sites then
            need a signed roster, and an upload is of use only in the round that it was made for.
        hides_model: The server sees no trained model either. Every other mode provides ``Access.MODEL``.
        uses_session: Sites exchange keys in a session, and cannot leave it without affecting the others.
        reveals_only_sum: The server learns one sum over the whole cohort, to which it can add noise.
        bounds_updates: The number format limits the size of an update, even if the plan sets no clip norm.
        matches_plain_rule: With default settings, the result is that of the same rule on plain updates, up to
            rounding. A simulation can then skip the protocol.
    """

    name: str
    provides: Set[Access]
    nature: str
    hides_updates: bool = False
    uses_session: bool = False
    reveals_only_sum: bool = False
    bounds_updates: bool = False
    matches_plain_rule: bool = False
    hides_model: bool = False

    def __post_init__(self) -> None:
        if not self.hides_model:
            object.__setattr__(self, "provides", {*self.provides, Access.MODEL})


MODES: dict[str, ProtectionMode] = {}
# Stored plans, policies and a site's records may still name these modes. No run can use them.
RETIRED_MODES = {
    name: ProtectionMode(name, set(), f"protection {name!r} no longer exists", hides_updates=True)
    for name in ("groups", "sketch", "shares")
}
_ALL_EXTRAS = (Access.EXTRAS, Access.NOISED_EXTRAS)


def register_mode(mode: ProtectionMode) -> None:
    """Let plans, assignments and policies name ``mode``."""
    if mode.name in MODES:
        raise ValueError(f"the protection {mode.name!r} is already registered")
    MODES[mode.name] = mode


register_mode(
    ProtectionMode(
        "none",
        {*Access} - {Access.MASKED_SUM},
        "the plan sets no protection, so the server sees every update",
        matches_plain_rule=True,
    )
)
register_mode(
    ProtectionMode(
        "masks",
        {Access.CLIPPING, Access.EXAMPLE_WEIGHTS, Access.MASKED_SUM, Access.ONE_SUM, *_ALL_EXTRAS},
        "protection 'masks' reveals only the sum",
        hides_updates=True,
        uses_session=True,
        reveals_only_sum=True,
        matches_plain_rule=True,
    )
)
register_mode(
    ProtectionMode(
        "committee",
        {Access.COMPARISON, Access.VECTORS, Access.CLIPPING, Access.NOISED_EXTRAS},
        "protection 'committee' computes only the rule, without example counts",
        hides_updates=True,
        bounds_updates=True,
        matches_plain_rule=True,
    )
)
register_mode(
    ProtectionMode(
        "homomorphic",
        {Access.EXAMPLE_WEIGHTS},
        "under protection 'homomorphic' the server only adds ciphertexts",
        hides_updates=True,
        hides_model=True,
        matches_plain_rule=True,
    )
)
