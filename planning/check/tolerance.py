"""How many Byzantine sites and dropouts a round tolerates."""

from __future__ import annotations

from dataclasses import dataclass, replace

from ...aggregators.aggregator import Aggregator
from ...aggregators.protocols import replace_f
from ...aggregators.registry import aggregator_for
from ...core import extensions
from ...errors import TooFewUpdates
from ...privacy.committee.limits import count_replaceable
from ...privacy.committee.roster import MAX_CANDIDATES, NUM_MEMBERS
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ..outline import RoundOutline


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
        attackers = _count_attackers(aggregator_for(outline.plan.aggregator), _count_inputs(outline, dropouts))
    else:  # a rule under "leader" does not help against the leader itself
        attackers = gossip.liars if gossip.mixing == "clipped" and outline.num_sites > 2 * gossip.liars + 1 else 0
    fixed_groups = outline.plan.protection == "groups" and outline.plan.secure.regroup == "run"
    offline = outline.num_sites - outline.num_needed
    if outline.plan.protection == "committee":
        dropouts += count_replaceable(outline.plan, outline.num_invited, outline.quorum)
        substitutes = max(0, min(outline.num_sites, MAX_CANDIDATES) - NUM_MEMBERS)
        return Tolerance(attackers, min(dropouts, substitutes), min(offline, substitutes), substitutes, dropouts)
    return Tolerance(attackers, dropouts, min(offline, dropouts) if fixed_groups else offline)


def _survives(outline: RoundOutline, dropouts: int) -> bool:
    session, left = outline.session, outline.num_invited - dropouts
    if session is None:
        return True
    if session.mode is Mode.GROUPS:
        groups, needed = _count_inputs(outline, dropouts), extensions.frozen_modes.min_groups(session.byzantine)
        return groups >= needed and _accepts(aggregator_for(outline.plan.aggregator), groups)
    if session.mode is not Mode.MASKS and not _can_select(outline, session, dropouts):
        return False
    return left >= max(session.needed_survivors, session.needed_acks, session.threshold)


def _can_select(outline: RoundOutline, session: SessionDescriptor, dropouts: int) -> bool:
    selected = extensions.frozen_modes.count_selected(outline.plan, outline.num_invited - dropouts)
    return dropouts <= session.dropouts and selected >= session.needed_survivors


def _count_inputs(outline: RoundOutline, dropouts: int) -> int:
    """Return the number of updates, or of group means in the worst case, that reach the rule."""
    session = outline.session
    if session is None or session.mode is not Mode.GROUPS:
        return outline.num_invited - dropouts
    return extensions.frozen_modes.count_surviving_groups(
        session.num_sites, session.group_size, session.colluders, away=dropouts, min_sites=outline.plan.secure.min_sites
    )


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
