"""Choice of the session parameters of ``groups``, ``sketch`` and ``shares``."""

from __future__ import annotations

import math

from ....plan import Plan
from ....privacy.secagg.parameters.colluders import MIN_HONEST, resolve_colluders
from ....privacy.secagg.parameters.mode_parameters import ModeParameters
from ....privacy.secagg.parameters.thresholds import share_threshold
from ..parameters.groups import group_threshold, min_group_survivors
from ..parameters.share_thresholds import Tolerances, answers_needed, max_packing
from ..protocol.share_sizes import GROUPED_RULES


def resolve_tolerances(plan: Plan, num_sites: int) -> Tolerances:
    """Return the plan's tolerances for the sketch or shares mode, with defaults filled in.

    By default, ``aggregator.f`` sites, and at least 1, may be faulty. Sketches tolerate as many dropouts as the cohort
    allows. Full updates tolerate 5% of the sites, because more tolerance means less packing and so larger shares.
    """
    secure, colluding = plan.secure, max(1, resolve_colluders(plan, num_sites))
    faulty = max(1, plan.aggregator.f or 0) if secure.wrong_holders is None else secure.wrong_holders
    shares = plan.protection == "shares"
    spare = -(-num_sites // 20) if shares else max(0, num_sites - answers_needed(colluding, faulty))
    return Tolerances(colluding, spare if secure.dropouts is None else secure.dropouts, faulty)


def resolve_packing(plan: Plan, num_sites: int) -> int:
    """Return ``secure.packing``, or by default the largest packing factor that the cohort allows."""
    return plan.secure.packing or max(1, max_packing(num_sites, resolve_tolerances(plan, num_sites)))


def selected_group_size(plan: Plan, num_sites: int) -> int:
    """Return the size of a group of selected sites, allowing for all colluders in one group; 0 without groups."""
    if plan.protection != "shares" or plan.aggregator.name not in GROUPED_RULES:
        return 0
    secure = plan.secure
    return max(secure.group_size, secure.min_sites, resolve_colluders(plan, num_sites) + MIN_HONEST)


def choose_frozen_parameters(plan: Plan, n: int, colluders: int) -> ModeParameters:
    """Choose the thresholds and sizes of a session of n sites."""
    secure = plan.secure
    if plan.protection == "groups":
        minimum = min_group_survivors(n, secure.group_size, colluders, min_sites=secure.min_sites)
        return ModeParameters(
            degree=0,
            threshold=group_threshold(n, colluders, 0, secure.group_size),
            dropouts=0,
            min_sites=minimum,
            min_survivors=minimum,
            group_size=secure.group_size,
            regroups=secure.regroup == "round",
        )
    minimum = max(secure.min_sites, colluders + MIN_HONEST)
    tolerances = resolve_tolerances(plan, n)
    return ModeParameters(
        degree=0,
        threshold=share_threshold(n, colluders, 0),
        dropouts=tolerances.dropouts,
        min_sites=minimum,
        min_survivors=max(minimum, math.ceil(n / 2)),
        privacy_threshold=tolerances.privacy_threshold,
        packing=resolve_packing(plan, n) if plan.protection == "shares" else 1,
        group_size=(size := selected_group_size(plan, n)),
        regroups=size > 0,
        wrong_holders=tolerances.wrong_holders,
    )
