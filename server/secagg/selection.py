"""Whom a plan's rule selects among sites of which the server knows nothing but the distances of their updates.

Bulyan selects by its first stage; its second is over the means of groups of those selected.

Shape suffixes: P points, the last of them the origin; N sites judged.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from ...aggregators.aggregator import Aggregator
from ...aggregators.by_distances import decide_by_distances
from ...aggregators.decision import Coordinatewise, Decision
from ...aggregators.geometry import Geometry
from ...aggregators.registry import aggregator_for
from ...aggregators.rules.bulyan import Bulyan
from ...plan import Plan
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ...privacy.secagg.server.share_verification import Candidates
from ...privacy.sharing.selection import integer_weights


def apply_session_f(session: SessionDescriptor, plan: Plan) -> Plan:
    """The plan with the session's f, which is lower where liars are left out already."""
    if plan.aggregator.f is None:
        return plan
    return plan.model_copy(update={"aggregator": plan.aggregator.model_copy(update={"f": session.byzantine})})


def evaluate_rule(plan: Plan, session: SessionDescriptor, judged: Candidates) -> Decision:
    """What the rule decides of the sites judged, in their order; the same from the same.

    Raises:
        TooFewUpdates, InvalidUpdate: it cannot decide about so few, or with so many found worthless.
    """
    aggregator, geometry = aggregator_for(plan.aggregator), Geometry(judged.squared_PP / session.scale**2)
    if session.in_groups:
        aggregator = replace(aggregator, rule=_bulyan(aggregator).first_stage)
    return decide_by_distances(aggregator, geometry, num_refused=judged.num_faulty)


def make_group_combination(plan: Plan, judged: Candidates, decision: Decision, num_groups: int) -> Coordinatewise:
    """What Bulyan's second stage makes of the means of so many groups of those selected.

    Each liar among them spoils one group at the most; those that were found before are in none. As in
    ``decide_by_distances``, a rule that withstands nobody goes on without those that are too long.

    Raises:
        TooFewUpdates: the groups are no more than 2f.
    """
    aggregator = aggregator_for(plan.aggregator)
    found = judged.num_faulty + (len(decision.refused) if aggregator.rule.f else 0)
    able = aggregator.without(found, len(judged.sites) + len(judged.refused))
    return _bulyan(able).second_stage(range(num_groups))


def _bulyan(aggregator: Aggregator) -> Bulyan:
    rule = aggregator.rule
    assert isinstance(rule, Bulyan)  # noqa: S101  (the plan was checked: no other rule is given groups of those selected)
    return rule


def select_sites(plan: Plan, session: SessionDescriptor, judged: Candidates) -> Collection[bytes]:
    """The ids of those that it selects; where updates are shared, mapped to what each weighs, a whole number to 1024.

    Such a weight is off by at most a 2048th of the largest.
    """
    decision = evaluate_rule(apply_session_f(session, plan), session, judged)
    if session.mode is not Mode.SHARES:
        return [judged.sites[index] for index in decision.selected]
    whole_N = integer_weights(compute_site_weights(decision))
    return {site: weight for site, weight in zip(judged.sites, whole_N.tolist(), strict=True) if weight}


def compute_site_weights(decision: Decision) -> npt.NDArray[np.float64]:
    """What each of the sites judged weighs; where they do not add up to 1, the rest is that of no update at all."""
    weights_N = decision.weights_N
    assert weights_N is not None  # noqa: S101  (what decides by distances combines by weights)
    return weights_N
