"""From a run's plan and how many sites there are to the session of a round: what every site then checks.

Pure, so that whoever wants to know beforehand what would be offered works it out as the server does.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, replace
from types import MappingProxyType

from ....layout import Layout
from ....plan import DEFAULT_MIN_SITES, Plan
from ..crypto.prg import Ring, Suite
from ..crypto.quantise import choose_ring, choose_scale
from ..crypto.roster import Roster
from ..parameters.descriptor import FIXED_POINT_VERSION, Mode, Noise, SessionDescriptor
from ..parameters.fixed_point import choose_fixed_point, supports_fixed_point
from ..parameters.groups import colluders_in_group, group_threshold, min_group_survivors
from ..parameters.noise import choose_noisy_scale
from ..parameters.share_thresholds import Tolerances, answers_needed, max_packing
from ..parameters.sketch import choose_sketch_scale
from ..parameters.staleness import balance_weights
from ..parameters.thresholds import ring_degree, share_threshold
from ..protocol.share_sizes import GROUPED_RULES, choose_shares_scale

COMPLETE_UP_TO = 256  # sites; above, each has neighbours on a ring
EXPECTED_DROPOUTS = 0.1  # of the sites, for which a ring has neighbours enough
MIN_HONEST = 3
MODES = {"masks": Mode.MASKS, "groups": Mode.GROUPS, "sketch": Mode.SKETCH, "shares": Mode.SHARES}
NOISES = {"none": Noise.NONE, "skellam": Noise.SKELLAM, "discrete-gaussian": Noise.DISCRETE_GAUSSIAN}


@dataclass(frozen=True, slots=True)
class ModeParameters:
    """What hangs on the protection."""

    degree: int
    threshold: int
    dropouts: int
    min_survivors: int
    min_sites: int = 0
    group_size: int = 0
    regroups: bool = False
    privacy_threshold: int = 0
    packing: int = 0
    wrong_holders: int = 0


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
    version: int = FIXED_POINT_VERSION,
) -> SessionDescriptor:
    """The session of one attempt at a round.

    Args:
        plan: the run's.
        quorum: with so many updates the round may close.
        participants: the ids of the cohort's sites, in any order.
        staleness: what each one's update weighs for its age, in 1024ths, where they start from different models. Where
            one would stand out, it weighs less.
        num_buffers: floating buffer values to average, which needs the fixed-point format.
        version: the highest descriptor version that all participants support.
        run, round, attempt, roster, num_coordinates, layout_digest, model_digest, config_digest: as of the session.

    Raises:
        ConfigError: there can be no such session; the reason says which of its numbers is out of range.
    """
    wanted, n, d = plan.secure, len(participants), num_coordinates
    colluders = resolve_colluders(plan, n)
    terms = _terms(plan, n, colluders, quorum)
    weighted, fixed_point = is_example_weighted(plan), None
    if version >= FIXED_POINT_VERSION and supports_fixed_point(plan):
        fixed_point, scale = choose_fixed_point(
            plan, num_sites=n, num_coordinates=d, num_buffers=num_buffers, weighted=weighted
        )
    else:
        scale = wanted.scale or _scale(plan, terms, n, d)
    deadline = math.ceil(plan.cohort.deadline_seconds)
    return SessionDescriptor(
        suite=Suite.AES_256_CTR,
        federation=roster.federation,
        run=run,
        round=round,
        attempt=attempt,
        mode=MODES[plan.protection],
        roster_digest=roster.digest,
        participants=tuple(sorted(participants)),
        num_coordinates=d,
        layout_digest=layout_digest,
        model_digest=model_digest,
        config_digest=config_digest,
        ring=fixed_point.ring if fixed_point else _ring(plan, terms, n, scale),
        fixed_point=fixed_point,
        clip_norm=wanted.clip_norm,
        scale=scale,
        weighted=weighted,
        degree=terms.degree,
        threshold=terms.threshold,
        dropouts=terms.dropouts,
        colluders=colluders,
        rule=plan.aggregator.name,
        min_sites=max(wanted.min_sites, terms.min_sites),
        min_survivors=terms.min_survivors,
        deadlines_seconds=(deadline,) * 5,
        group_size=terms.group_size,
        regroups=terms.regroups,
        byzantine=plan.aggregator.f or 0,
        privacy_threshold=terms.privacy_threshold,
        packing=terms.packing,
        wrong_holders=terms.wrong_holders,
        strict=plan.protection == "shares" or (plan.protection == "sketch" and wanted.strict),
        noise=NOISES[wanted.noise],
        noise_multiplier=wanted.noise_multiplier,
        staleness=balance_weights(
            [staleness[site] for site in sorted(staleness)],
            colluders + MIN_HONEST,
            n if plan.protection == "masks" else terms.min_survivors,  # a rule may select so few
        ),
    )


def choose_masking_parameters(num_sites: int, colluders: int, least: int) -> ModeParameters:
    """Those of one sum over all sites, of whom so many may collude with the server; ``least`` are in it."""
    dropouts = math.ceil(EXPECTED_DROPOUTS * num_sites)
    degree = ring_degree(num_sites, colluders, dropouts) if num_sites > COMPLETE_UP_TO else 0
    return ModeParameters(
        degree=degree,
        threshold=share_threshold(num_sites, colluders, degree),
        dropouts=dropouts,
        min_survivors=max(least, colluders + MIN_HONEST, math.ceil(num_sites / 2)),
    )


def default_colluders(num_sites: int) -> int:
    """How many of so many sites are taken to collude with the server, unless somebody says otherwise."""
    return math.ceil(num_sites / 5)


def resolve_colluders(plan: Plan, num_sites: int) -> int:
    """The same, as a plan says."""
    return default_colluders(num_sites) if plan.secure.colluders is None else plan.secure.colluders


def resolve_tolerances(plan: Plan, num_sites: int) -> Tolerances:
    """How many of the sites that share sketches or updates may collude, lie or vanish.

    Unless the plan says otherwise, as many may lie as its rule withstands, one at least, and all but those that are
    needed may vanish. Of those that share whole updates that is a twentieth, since each that may vanish or lie makes
    the shares longer.
    """
    wanted, colluding = plan.secure, max(1, resolve_colluders(plan, num_sites))
    lying = max(1, plan.aggregator.f or 0) if wanted.wrong_holders is None else wanted.wrong_holders
    shares = plan.protection == "shares"
    spare = -(-num_sites // 20) if shares else max(0, num_sites - answers_needed(colluding, lying))
    return Tolerances(colluding, spare if wanted.dropouts is None else wanted.dropouts, lying)


def resolve_packing(plan: Plan, num_sites: int) -> int:
    """Into how many blocks a shared update is cut: as many as there is room for, unless the plan says otherwise."""
    return plan.secure.packing or max(1, max_packing(num_sites, resolve_tolerances(plan, num_sites)))


def selected_group_size(plan: Plan, num_sites: int) -> int:
    """The fewest sites in a group of those selected: all that collude may meet in one. 0 where there are none."""
    if plan.protection != "shares" or plan.aggregator.name not in GROUPED_RULES:
        return 0
    wanted = plan.secure
    return max(wanted.group_size, wanted.min_sites, resolve_colluders(plan, num_sites) + MIN_HONEST)


def is_example_weighted(plan: Plan) -> bool:
    """Whether the sum is weighted by numbers of examples, which it then hides as well."""
    alike = plan.aggregator.weighting == "uniform" or plan.secure.noise != "none" or plan.site_privacy is not None
    return plan.protection == "masks" and not alike


def count_averaged_buffers(plan: Plan, layout: Layout) -> int:
    """Return the number of floating buffer values that a plan's sums carry."""
    return layout.num_buffers if plan.aggregator.buffers == "average" else 0


def _honest(plan: Plan, terms: ModeParameters, num_sites: int) -> int:
    """How many sites' noise is in a sum for certain, beside what colluders say of theirs."""
    colluders = resolve_colluders(plan, num_sites)
    if plan.protection == "groups":
        colluders = colluders_in_group(num_sites, colluders, plan.secure.group_size)
    return max(1, max(plan.secure.min_sites, terms.min_sites, terms.min_survivors) - colluders)


def _noise(plan: Plan, terms: ModeParameters, num_sites: int, scale: float) -> float:
    """The standard deviation of all sites' noise together, in steps."""
    one = plan.secure.noise_multiplier * scale * plan.secure.clip_norm / math.sqrt(_honest(plan, terms, num_sites))
    return one * math.sqrt(num_sites)


def _ring(plan: Plan, terms: ModeParameters, num_sites: int, scale: float) -> Ring:
    if plan.protection in ("sketch", "shares"):
        return Ring.W32
    clip_norm, weighted, noise = (
        plan.secure.clip_norm,
        is_example_weighted(plan),
        _noise(plan, terms, num_sites, scale),
    )
    return choose_ring(num_sites, scale, clip_norm, weighted=weighted, noise_deviation=noise) or Ring.W64


def _scale(plan: Plan, terms: ModeParameters, num_sites: int, num_coordinates: int) -> float:
    wanted = plan.secure
    if plan.protection == "sketch":
        return choose_sketch_scale(wanted.clip_norm, num_coordinates)
    if plan.protection == "shares":
        return choose_shares_scale(wanted.clip_norm, num_coordinates, terms.packing)
    if wanted.noise != "none":
        honest = _honest(plan, terms, num_sites)
        return choose_noisy_scale(num_sites, honest, wanted.clip_norm, wanted.noise_multiplier)
    ring = Ring.W64 if supports_fixed_point(plan) and wanted.max_word_bits != 32 else Ring.W32
    return choose_scale(num_sites, wanted.clip_norm, weighted=is_example_weighted(plan), ring=ring)


def _terms(plan: Plan, n: int, colluders: int, quorum: int) -> ModeParameters:
    wanted = plan.secure
    least = max(wanted.min_sites, colluders + MIN_HONEST)
    match plan.protection:
        case "groups":
            least = min_group_survivors(n, wanted.group_size, colluders, min_sites=wanted.min_sites)
            return ModeParameters(
                degree=0,
                threshold=group_threshold(n, colluders, 0, wanted.group_size),
                dropouts=0,
                min_sites=least,
                min_survivors=least,
                group_size=wanted.group_size,
                regroups=wanted.regroup == "round",
            )
        case "sketch" | "shares":
            reserves = resolve_tolerances(plan, n)
            return ModeParameters(
                degree=0,
                threshold=share_threshold(n, colluders, 0),
                dropouts=reserves.dropouts,
                min_sites=least,
                min_survivors=max(least, math.ceil(n / 2)),
                privacy_threshold=reserves.privacy_threshold,
                packing=resolve_packing(plan, n) if plan.protection == "shares" else 1,
                group_size=(size := selected_group_size(plan, n)),
                regroups=size > 0,
                wrong_holders=reserves.wrong_holders,
            )
        case _:
            # Up to the quorum, meeting the limits of sites that require protection costs no dropout tolerance.
            strict = min(quorum, max(DEFAULT_MIN_SITES, least))
            least = max(wanted.min_sites, colluders + wanted.min_honest, strict)
            survivors = max(least, quorum, math.ceil(n / 2))
            return replace(choose_masking_parameters(n, colluders, least), min_sites=least, min_survivors=survivors)
