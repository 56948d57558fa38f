"""Byzantine-robust selection from pairwise distances, for the secure aggregation modes ``sketch`` and ``shares``.

Bulyan's first stage selects sites. Its second stage runs on the means of groups of the selected sites.

f is the number of Byzantine sites tolerated. Shape suffixes: N candidate sites; P points (their updates, then zero).
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from ....aggregators.aggregator import Aggregator
from ....aggregators.by_distances import decide_by_distances
from ....aggregators.decision import Coordinatewise, Decision
from ....aggregators.geometry import Geometry
from ....aggregators.registry import aggregator_for
from ....aggregators.rules.bulyan import Bulyan
from ....plan import Plan
from ....privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ..sharing.selection import integer_weights
from .share_verification import Candidates


def apply_session_f(session: SessionDescriptor, plan: Plan) -> Plan:
    """Return the plan with the session's f, which is lower if Byzantine sites are already excluded."""
    if plan.aggregator.f is None:
        return plan
    return plan.model_copy(update={"aggregator": plan.aggregator.model_copy(update={"f": session.byzantine})})


def evaluate_rule(plan: Plan, session: SessionDescriptor, candidates: Candidates) -> Decision:
    """Apply the rule to the candidates' distances. The decision is deterministic and in candidate order.

    Raises:
        TooFewUpdates, InvalidUpdate: There are too few candidates, or too many invalid updates.
    """
    aggregator, geometry = aggregator_for(plan.aggregator), Geometry(candidates.squared_PP / session.scale**2)
    if session.in_groups:
        aggregator = replace(aggregator, rule=_get_bulyan(aggregator).first_stage)
    return decide_by_distances(aggregator, geometry, num_refused=candidates.num_faulty)


def make_group_combination(plan: Plan, candidates: Candidates, decision: Decision, num_groups: int) -> Coordinatewise:
    """Return Bulyan's second stage over the means of ``num_groups`` groups of selected sites.

    Each undetected Byzantine site corrupts at most one group, and detected ones are in none. As in
    ``decide_by_distances``, a rule with f = 0 simply drops updates above the norm bound.

    Raises:
        TooFewUpdates: There are at most 2f groups.
    """
    aggregator = aggregator_for(plan.aggregator)
    num_detected = candidates.num_faulty + (len(decision.refused) if aggregator.rule.f else 0)
    reduced = aggregator.without(num_detected, len(candidates.sites) + len(candidates.refused))
    return _get_bulyan(reduced).second_stage(range(num_groups))


def _get_bulyan(aggregator: Aggregator) -> Bulyan:
    rule = aggregator.rule
    assert isinstance(rule, Bulyan)  # noqa: S101  (plan validation allows these groups only for Bulyan)
    return rule


def select_sites(plan: Plan, session: SessionDescriptor, candidates: Candidates) -> Collection[bytes]:
    """Return the ids of the selected sites. In mode ``shares``, map each to an integer weight of at most 1024.

    The rounding error of a weight is at most 1/2048 of the largest weight.
    """
    decision = evaluate_rule(apply_session_f(session, plan), session, candidates)
    if session.mode is not Mode.SHARES:
        return [candidates.sites[index] for index in decision.selected]
    integers_N = integer_weights(compute_site_weights(decision))
    return {site: weight for site, weight in zip(candidates.sites, integers_N.tolist(), strict=True) if weight}


def compute_site_weights(decision: Decision) -> npt.NDArray[np.float64]:
    """Return the candidates' weights. If they sum to less than 1, the remainder is the weight of the zero update."""
    weights_N = decision.weights_N
    assert weights_N is not None  # noqa: S101  (distance-based rules always give weights)
    return weights_N
