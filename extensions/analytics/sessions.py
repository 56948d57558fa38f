"""Secure aggregation sessions for queries: parameters, site-side checks, privacy loss and decoding."""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace
from typing import Any

from ...privacy.accounting.renyi import epsilon
from ...privacy.events import DiscreteGaussianSum, Event, NoiselessRelease, SkellamSum
from ...privacy.guarantee import DELTA
from ...privacy.secagg.abort import AbortCode, abort
from ...privacy.secagg.client.dp_events import make_sum_event
from ...privacy.secagg.client.member import LocalContext
from ...privacy.secagg.crypto.prg import Ring
from ...privacy.secagg.parameters.colluders import MIN_HONEST, default_colluders
from ...privacy.secagg.parameters.descriptor import INTEGER_SUM, Mode, Noise, SessionDescriptor
from ...privacy.secagg.parameters.noise import site_variance
from ...privacy.secagg.server.unmasking import UnmaskedSum
from .answer import Answers, Integers
from .counters import decode
from .flow_checks import check_units
from .query import Query

MIN_RESERVE = 1e-3  # less noise counts as none
_KINDS = {"skellam": Noise.SKELLAM, "discrete-gaussian": Noise.DISCRETE_GAUSSIAN}


@dataclass(frozen=True, slots=True, eq=False)
class Total:
    """The sum of the sites' counters.

    Attributes:
        counters_K: The summed counters.
        deviation: The standard deviation of the noise in each, or 0.
        event: The privacy event of releasing them, for one person.
    """

    counters_K: Integers = field(repr=False)
    deviation: float
    event: Event


def session_fields(query: Query) -> dict[str, Any]:
    """Return the ``SessionDescriptor`` fields that a query determines.

    The query's digest serves as the layout, model and configuration digests. The noise multiplier is converted from the
    per-person sensitivity to the session's per-site bound.
    """
    z = query.noise.multiplier * query.l2_sensitivity / query.most_per_site if query.noise else 0.0
    return {
        "mode": Mode.MASKS,
        "num_coordinates": query.shape.num_counters,
        "layout_digest": query.digest,
        "model_digest": query.digest,
        "config_digest": query.digest,
        "ring": Ring.W64,
        "clip_norm": float(query.most_per_site),
        "scale": 1.0,
        "weighted": False,
        "rule": INTEGER_SUM,
        "noise": _KINDS[query.noise.kind] if query.noise else Noise.NONE,
        "noise_multiplier": z,
    }


def resolve_query_colluders(query: Query, num_sites: int, assumed: int = 0, *, small_sums: bool = False) -> int:
    """Return the number of sites that a sum over ``num_sites`` assumes to collude with the server.

    Args:
        assumed: Raises the default.
        small_sums: Let a noisy sum tolerate a colluder among three sites, as private training does. The number of
            sites that the sum needs is computed without it.
    """
    if small_sums and query.noise and num_sites == MIN_HONEST:
        return 1
    if query.colluders is not None:
        return query.colluders
    if num_sites <= MIN_HONEST:  # a site's policy decides whether it accepts this
        return 0
    return max(default_colluders(num_sites), assumed)


def describe_local_query(query: Query) -> LocalContext:
    """Return the session values that a site derives from the query itself, to check the server's offer."""
    digest = query.digest
    return LocalContext(
        num_coordinates=query.shape.num_counters, layout_digest=digest, model_digest=digest, config_digest=digest
    )


def require_session(query: Query, session: SessionDescriptor) -> None:
    """Check that a session matches the query. The server may choose the cohort but not the computation.

    Raises:
        SecureSumFailed: With code "policy", naming the field that differs.
    """
    for name, expected in session_fields(query).items():
        if (value := getattr(session, name)) != expected:
            shown = (value.hex()[:12], expected.hex()[:12]) if isinstance(expected, bytes) else (value, expected)
            raise abort(
                AbortCode.POLICY,
                f"the secure aggregation parameter {name} is {shown[0]}, query {query.name!r} needs {shown[1]}",
            )
    if session.needed_survivors < query.min_sites:
        reason = (
            f"secure aggregation could finish with {session.needed_survivors} sites, query {query.name!r} needs "
            f"{query.min_sites}"
        )
        raise abort(AbortCode.POLICY, reason)


def build_query_event(query: Query, session: SessionDescriptor) -> Event:
    """Return the privacy event for blanking one person at one site. At k sites, the sensitivity is k-fold."""
    event = make_sum_event(session, l2=query.l2_sensitivity, l1=query.l1_sensitivity)
    if not query.has_units_step:
        return event
    if isinstance(event, DiscreteGaussianSum):  # no record affects the flags, and their noise is independent
        return replace(event, num_coordinates=query.parts[-1].stop)
    return event


def build_reserve_event(noise_multiplier: float) -> Event:
    """Return the event of ``Query.reserve``: a Gaussian release that is accounted like a query, by Rényi DP."""
    if noise_multiplier < MIN_RESERVE:
        return NoiselessRelease()
    steps = 1e6  # at this resolution, Skellam noise is Gaussian
    return SkellamSum(l2_sensitivity=steps, l1_sensitivity=steps, variance=(noise_multiplier * steps) ** 2)


def read_total(query: Query, session: SessionDescriptor, opened: UnmaskedSum) -> Total:
    """Return an unmasked sum with the size of its noise and its privacy loss."""
    deviation = math.sqrt(site_variance(session) * len(opened.survivors)) if query.noise else 0.0
    return Total(opened.sum_D, deviation, build_query_event(query, session))


def decode_answers(query: Query, session: SessionDescriptor, opened: UnmaskedSum) -> Answers:
    """Decode the unmasked sum, and attach the per-person ε if the query has noise. Raises as ``check_units``."""
    total, num_sites = read_total(query, session, opened), len(opened.survivors)
    if query.has_units_step:
        check_units(query, 0, query.flow_counters.decode(total.counters_K[query.parts[-1].stop :]))
    if query.noise is None:
        return Answers(decode(query, total.counters_K), num_sites)
    value = decode(query, total.counters_K, deviation=total.deviation)
    return Answers(value, num_sites, epsilon([total.event], DELTA), DELTA)
