"""A query as a secure sum: its session, what a site checks of it, what it costs, and when it must not be answered."""

from __future__ import annotations

import math
from collections.abc import Collection
from typing import Any

from ..accounting.renyi import epsilon
from ..evaluation import LAYOUT_DIGEST
from ..events import Event
from ..secagg.abort import AbortCode, Rejection, abort
from ..secagg.client.dp_events import make_sum_event
from ..secagg.client.member import LocalContext
from ..secagg.client.state import SiteState, Stage, Step
from ..secagg.crypto.prg import Ring
from ..secagg.parameters.descriptor import INTEGER_SUM, Mode, Noise, SessionDescriptor
from ..secagg.parameters.noise import site_variance
from ..secagg.server.unmasking import UnmaskedSum
from .answer import Answers
from .counters import decode
from .differencing import Cohort, find_differencing_risk
from .query import Query

DELTA = 1e-6  # with which an answer's ε is stated
_KINDS = {"skellam": Noise.SKELLAM, "discrete-gaussian": Noise.DISCRETE_GAUSSIAN}


def session_fields(query: Query) -> dict[str, Any]:
    """The fields of a ``SessionDescriptor`` that follow from a query.

    The query's digest stands where layout, model and configuration do. The noise, a multiple of what one person can
    add, is put in units of what one site can.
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


def describe_local_query(query: Query) -> LocalContext:
    """What a site that was given a query knows of its session by itself."""
    digest = query.digest
    return LocalContext(
        num_coordinates=query.shape.num_counters, layout_digest=digest, model_digest=digest, config_digest=digest
    )


def require_session(query: Query, session: SessionDescriptor) -> None:
    """Check that a session is the query's: the server may choose who is asked, not what is done with the answers.

    Raises:
        SecureSumFailed: "policy", with the field that differs.
    """
    for name, expected in session_fields(query).items():
        if (found := getattr(session, name)) != expected:
            shown = (found.hex()[:12], expected.hex()[:12]) if isinstance(expected, bytes) else (found, expected)
            raise abort(AbortCode.POLICY, f"{name} is {shown[0]}, query {query.name!r} needs {shown[1]}")
    if session.needed_survivors < query.min_sites:
        reason = f"a sum of {session.needed_survivors} sites would do, query {query.name!r} needs {query.min_sites}"
        raise abort(AbortCode.POLICY, reason)


def build_query_event(query: Query, session: SessionDescriptor) -> Event:
    """What opening the sum is to each person, whose records at a site might not be there.

    Whoever is at two sites, is counted twice.
    """
    return make_sum_event(session, l2=query.l2_sensitivity, l1=query.l1_sensitivity)


def decode_answers(query: Query, session: SessionDescriptor, opened: UnmaskedSum) -> Answers:
    """What the sum says, and what having said it is to each person."""
    num_sites = len(opened.survivors)
    if query.noise is None:
        return Answers(decode(query, opened.sum_D), num_sites)
    deviation = math.sqrt(site_variance(session) * num_sites)
    found = decode(query, opened.sum_D, deviation=deviation)
    return Answers(found, num_sites, epsilon([build_query_event(query, session)], DELTA), DELTA)


def guard_against_differencing(step: Step, answered: Collection[Cohort], fewest: int = 3) -> Step:
    """A site's step, unless it acknowledges a sum that must not follow those answered: then the end of its session.

    Pass every step of ``secagg.site.receive`` through it before the state is stored. Whose sum it is, a site learns
    only then, since sites drop out. With enough noise the same may be asked of anybody.
    """
    state = step.state
    if state.stage is not Stage.ACKED or not _is_exact_query(state.descriptor):
        return step
    fault = find_differencing_risk(frozenset(state.survivors), answered, fewest)
    if not fault:
        return step
    refusal = Rejection(AbortCode.POLICY, fault)
    return Step(state.to_aborted(refusal), refusal=refusal)


def find_exposed_cohort(state: SiteState) -> Cohort | None:
    """The cohort to remember with this state, once it has acknowledged a sum without noise: it may be opened."""
    exact = _is_exact_query(state.descriptor)
    return frozenset(state.survivors) if exact and state.stage in (Stage.ACKED, Stage.REVEALED) else None


def _is_exact_query(session: SessionDescriptor) -> bool:
    # Pooled evaluation is exempt: each round evaluates another model, and its cohort changes with every dropout.
    return session.whole and session.noise is Noise.NONE and session.layout_digest != LAYOUT_DIGEST
