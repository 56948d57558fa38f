"""Choice of a round's secure aggregation parameters from the training plan and the sampled sites.

These functions are pure, so a preview computes the same session that the server would offer.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace
from types import MappingProxyType

from ....models.layout import Layout, Role
from ....plan import DEFAULT_MIN_SITES, Plan
from ..crypto.prg import Ring, Suite
from ..crypto.quantise import choose_ring, choose_scale
from ..crypto.roster import Roster
from ..parameters.colluders import MIN_HONEST, resolve_colluders
from ..parameters.descriptor import GRADIENT_SUM, Mode, Noise, SessionDescriptor
from ..parameters.fixed_point import choose_fixed_point, supports_fixed_point
from ..parameters.graph import COMPLETE_UP_TO
from ..parameters.mode_parameters import ModeParameters
from ..parameters.narrow_words import choose_narrow_words
from ..parameters.noise import choose_noisy_scale
from ..parameters.staleness import balance_weights
from ..parameters.thresholds import ring_degree, share_threshold

EXPECTED_DROPOUTS = 0.1  # fraction of dropouts that a sparse graph is sized for
NOISES = {"none": Noise.NONE, "skellam": Noise.SKELLAM, "discrete-gaussian": Noise.DISCRETE_GAUSSIAN}


def build_session(
    plan: Plan,
    *,
    quorum: int,
    run: str,
    round: int,
    attempt: int,
    roster: Roster,
    participants: tuple[bytes, ...],
    num_coordinates: int,
    layout_digest: bytes,
    model_digest: bytes,
    config_digest: bytes,
    staleness: Mapping[bytes, int] = MappingProxyType({}),
    num_buffers: int = 0,
    equal_weights: bool = False,
    tensor_sizes: Sequence[int] = (),
) -> SessionDescriptor:
    """Build the descriptor for one attempt at a round. Arguments not listed here are copied into it.

    Args:
        quorum: the minimum number of updates with which the round may finish.
        participants: the ids of the cohort's sites, in any order.
        staleness: each site's staleness weight in 1024ths, in an asynchronous run. Dominant weights are capped.
        num_buffers: floating buffer values to average, which needs the fixed-point format.
        equal_weights: whether to override the plan's example and staleness weights. The fixed-point format caps the
            example weights at 1, which leaves the sites' assignments valid.
        tensor_sizes: the sizes of the update's tensors, without which the session offers no narrow words.

    Raises:
        ConfigError: a parameter is out of range.
    """
    secure, n, d = plan.secure, len(participants), num_coordinates
    colluders = resolve_colluders(plan, n)
    params = _choose_parameters(plan, n, colluders, quorum)
    weighted, fixed_point, narrow = is_example_weighted(plan), None, None
    if supports_fixed_point(plan):
        fixed_point, scale = choose_fixed_point(
            plan, num_sites=n, num_coordinates=d, num_buffers=num_buffers, weighted=weighted and not equal_weights
        )
        if not params.degree:
            narrow = choose_narrow_words(plan, fixed_point, n, tensor_sizes)
    else:
        scale = _select_scale(plan, params, n)
    if equal_weights and staleness:  # a site refuses a weight above that of its own staleness
        staleness = dict.fromkeys(staleness, min(staleness.values()))
    deadline = math.ceil(plan.cohort.deadline_seconds)
    return SessionDescriptor(
        suite=Suite.AES_256_CTR,
        federation=roster.federation,
        run=run,
        round=round,
        attempt=attempt,
        mode=Mode.MASKS,
        roster_digest=roster.digest,
        participants=tuple(sorted(participants)),
        num_coordinates=d,
        layout_digest=layout_digest,
        model_digest=model_digest,
        config_digest=config_digest,
        ring=fixed_point.ring if fixed_point else _select_ring(plan, params, n, scale),
        fixed_point=fixed_point,
        narrow=narrow,
        clip_norm=1.0 if plan.shares_noise else secure.clip_norm,
        scale=scale,
        weighted=weighted,
        degree=params.degree,
        threshold=params.threshold,
        dropouts=params.dropouts,
        colluders=colluders,
        rule=GRADIENT_SUM if plan.shares_noise else plan.aggregator.name,
        min_sites=params.min_sites,
        min_survivors=params.min_survivors,
        deadlines_seconds=(deadline,) * 5,
        noise=NOISES[secure.noise],
        noise_multiplier=secure.noise_multiplier,
        staleness=balance_weights([staleness[site] for site in sorted(staleness)], colluders + MIN_HONEST),
    )


def choose_masking_parameters(num_sites: int, colluders: int, least: int) -> ModeParameters:
    """Choose the parameters for one masked sum over all sites, with at least ``least`` survivors."""
    dropouts = math.ceil(EXPECTED_DROPOUTS * num_sites)
    degree = ring_degree(num_sites, colluders, dropouts) if num_sites > COMPLETE_UP_TO else 0
    return ModeParameters(
        degree=degree,
        threshold=share_threshold(num_sites, colluders, degree),
        dropouts=dropouts,
        min_survivors=max(least, colluders + MIN_HONEST, math.ceil(num_sites / 2)),
    )


def is_example_weighted(plan: Plan) -> bool:
    """Return whether updates are multiplied by example counts, which are then masked too."""
    uniform = plan.aggregator.weighting == "uniform" or plan.secure.noise != "none" or plan.site_privacy is not None
    return plan.protection == "masks" and not uniform and not plan.shares_noise


def count_averaged_buffers(plan: Plan, layout: Layout) -> int:
    """Return the number of floating buffer values that a plan's sums carry, counting the extras of ``layout``."""
    if plan.shares_noise:  # DP-SGD changes no buffer
        return 0
    return layout.num_buffers if plan.aggregator.buffers == "average" else layout.num_extras


def list_tensor_sizes(layout: Layout) -> tuple[int, ...]:
    """Return the sizes of the trainable tensors, each of which gets its own range with narrow words."""
    return tuple(tensor.size for tensor in layout.of(Role.TRAINABLE))


def _count_honest(plan: Plan, params: ModeParameters, num_sites: int) -> int:
    """Return the minimum number of non-colluding sites whose noise is in a sum."""
    return max(1, params.min_survivors - resolve_colluders(plan, num_sites))


def _noise_deviation(plan: Plan, params: ModeParameters, num_sites: int, scale: float) -> float:
    """Return the standard deviation of all sites' combined noise, in quantisation steps."""
    per_site = (
        plan.secure.noise_multiplier * scale * plan.secure.clip_norm / math.sqrt(_count_honest(plan, params, num_sites))
    )
    return per_site * math.sqrt(num_sites)


def _select_ring(plan: Plan, params: ModeParameters, num_sites: int, scale: float) -> Ring:
    if plan.shares_noise:
        return Ring.W64
    noise = _noise_deviation(plan, params, num_sites, scale)
    return choose_ring(num_sites, scale, plan.secure.clip_norm, noise_deviation=noise) or Ring.W64


def _select_scale(plan: Plan, params: ModeParameters, num_sites: int) -> float:
    secure = plan.secure
    if plan.shares_noise:  # each site scales its own sum
        return 1.0
    if secure.noise != "none":
        honest = _count_honest(plan, params, num_sites)
        return choose_noisy_scale(num_sites, honest, secure.clip_norm, secure.noise_multiplier)
    return choose_scale(num_sites, secure.clip_norm)


def _choose_parameters(plan: Plan, n: int, colluders: int, quorum: int) -> ModeParameters:
    secure = plan.secure
    minimum = max(secure.min_sites, colluders + MIN_HONEST)
    # Meet the limits of a default SumPolicy where the quorum allows it, which costs no dropout tolerance.
    strict = min(quorum, max(DEFAULT_MIN_SITES, minimum))
    minimum = max(secure.min_sites, colluders + secure.min_honest, strict)
    survivors = max(minimum, quorum, math.ceil(n / 2))
    return replace(choose_masking_parameters(n, colluders, minimum), min_sites=minimum, min_survivors=survivors)
