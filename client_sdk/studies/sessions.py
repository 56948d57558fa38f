"""Derive a secure aggregation session from a study's plan, and compare the server's offer with it.

Each ``find_*`` function returns what exceeds the plan, or "" if nothing does.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from itertools import product

from ...errors import ConfigError
from ...plan import Compression, Plan
from ...planning.outline import choose_metrics_parameters
from ...privacy.evaluation import session_fields
from ...privacy.secagg.crypto.prg import Suite
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.parameters.colluders import resolve_colluders
from ...privacy.secagg.parameters.descriptor import SessionDescriptor
from ...privacy.secagg.planning.fallback import replace_mode, shrink_plan
from ...privacy.secagg.planning.session import MODES, build_session
from .server_values import SESSION, list_differences, take_values
from .terms import list_modes


def find_session_excess(plan: Plan, session: SessionDescriptor, num_sites: int = 0) -> str:
    """Check the secure aggregation of an update against a plan, which was proposed to ``num_sites`` sites."""
    if not plan.trains:
        return "training"
    protection = next((name for name in list_modes(plan) if MODES.get(name) is session.mode), None)
    if protection is None:
        return f"the protection {session.mode.name.lower()}"
    if protection != plan.protection:
        plan = replace_mode(plan, protection)
    if protection == "masks" and session.needed_survivors < plan.secure.min_sites:
        return f"a sum of {session.needed_survivors} sites instead of {plan.secure.min_sites}"
    return _compare(_derive_sessions(plan, session, num_sites), session)


def find_pooling_excess(plan: Plan, session: SessionDescriptor) -> str:
    """Check the secure aggregation of an evaluation's metrics against a plan."""
    if not plan.evaluation.is_pooled:
        return "a sum of metrics"
    try:
        colluders, masking = choose_metrics_parameters(_strengthen(plan, session), session.num_sites)
    except ConfigError:
        return f"the metrics of only {session.num_sites} sites"
    expected = SessionDescriptor(
        suite=Suite.AES_256_CTR,
        degree=masking.degree,
        threshold=masking.threshold,
        dropouts=masking.dropouts,
        colluders=colluders,
        min_sites=masking.min_survivors,
        min_survivors=masking.min_survivors,
        **session_fields((), session.model_digest.hex()) | take_values(session, SESSION),
    )
    return _compare([expected], session)


def _derive_sessions(plan: Plan, session: SessionDescriptor, num_sites: int) -> Iterator[SessionDescriptor]:
    """Yield the sessions that a server may build for these participants. The offer does not state all its choices."""
    fewest = _count_fewest_updates(plan, session.num_sites, num_sites)
    quorums = {max(fewest, session.min_survivors), max(fewest, session.min_sites)}
    for variant, quorum in product(_list_variants(_strengthen(plan, session), session), sorted(quorums)):
        with suppress(ConfigError):  # this variant has no session for these participants
            yield _build(variant, quorum, session)


def _build(plan: Plan, quorum: int, session: SessionDescriptor) -> SessionDescriptor:
    built = build_session(
        plan,
        quorum=quorum,
        run=session.run,
        round=session.round,
        attempt=session.attempt,
        roster=Roster(session.federation, 1, (), bytes(64)),
        participants=session.participants,
        num_coordinates=session.num_coordinates,
        layout_digest=session.layout_digest,
        model_digest=session.model_digest,
        config_digest=session.config_digest,
        num_buffers=session.num_buffers,
        tensor_sizes=session.narrow.tensor_sizes if session.narrow else (),
        version=session.version,  # a site of an earlier release needs an earlier format
        equal_weights=session.max_weight == 1,
    )
    return replace(built, **take_values(session, SESSION))


def _strengthen(plan: Plan, session: SessionDescriptor) -> Plan:
    """Adopt the session's limits where they are stricter than the plan's, since another site may require them."""
    limits = {"colluders": max(resolve_colluders(plan, session.num_sites), session.colluders)}
    if session.mode is MODES["masks"]:
        limits["min_sites"] = max(plan.secure.min_sites, session.min_sites)
    return plan.model_copy(update={"secure": plan.secure.model_copy(update=limits)})


def _count_fewest_updates(plan: Plan, num_participants: int, num_sites: int) -> int:
    """Return the lowest quorum. If too few sites remain after some were blamed for an abort, it drops by those."""
    needed = plan.cohort.sites_needed
    if plan.buffer is not None or num_participants >= needed:
        return plan.fewest_updates
    return plan.fewest_updates - (max(needed, num_sites) - num_participants)


def _list_variants(plan: Plan, session: SessionDescriptor) -> list[Plan]:
    """Return the plan, and the plans to which a server adapts it during a run."""
    variants = [plan]
    if not session.weighted:  # a site of release 0.1.0 cannot cap its weight, so none is sent
        uniform = plan.aggregator.model_copy(update={"weighting": "uniform"})
        variants.append(plan.model_copy(update={"aggregator": uniform}))
    if plan.adapts_words and plan.compression is not None:
        codecs = [Compression(name=name, error_feedback=plan.compression.error_feedback) for name in ("bf16", "int8")]
        variants += [one.model_copy(update={"compression": codec}) for one, codec in product(variants, codecs)]
    if plan.protection in ("sketch", "shares") and session.num_sites < plan.cohort.sites_needed:
        tolerated = max(plan.aggregator.f or 0, plan.secure.wrong_holders or 0)
        variants += [shrink_plan(plan, spoilers=2 * faulty, resting=0) for faulty in range(1, tolerated + 1)]
    return variants


def _compare(candidates: Iterable[SessionDescriptor], session: SessionDescriptor) -> str:
    """Describe how the session differs from the closest candidate."""
    closest: list[str] = []
    for expected in candidates:
        names = list_differences(expected, session)
        if not names:
            return ""
        if not closest or len(names) < len(closest):
            closest = [_describe(name, getattr(session, name), getattr(expected, name)) for name in names]
    return f"secure aggregation with {', '.join(closest) or 'parameters that the plan does not allow'}"


def _describe(name: str, asked: object, planned: object) -> str:
    if type(asked) in (int, float):
        return f"{name} {asked:g} instead of {planned:g}"
    return f"another {name}"
