"""The round that a server would open for a plan, worked out with the server's own sampling and session parameters."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from ..algorithms.compression.uploads import shrink_layout
from ..algorithms.extras import build_update_layout
from ..errors import ConfigError
from ..models.layout import Layout, Role, TensorSpec
from ..plan import DEFAULT_MIN_SITES, MIN_MASKED_SITES, Plan
from ..privacy.committee.limits import resolve_quorum
from ..privacy.committee.protocol.descriptor import MAX_UPLOADS
from ..privacy.evaluation import session_fields
from ..privacy.mechanisms.central_dp import count_rest_rounds
from ..privacy.secagg.crypto.encoding import DIGEST_BYTES, SITE_ID_BYTES
from ..privacy.secagg.crypto.prg import Suite
from ..privacy.secagg.crypto.roster import Roster
from ..privacy.secagg.parameters.colluders import resolve_colluders
from ..privacy.secagg.parameters.descriptor import FRESH_WEIGHT, NUM_DEADLINES, SessionDescriptor
from ..privacy.secagg.parameters.mode_parameters import ModeParameters
from ..privacy.secagg.planning.session import (
    build_session,
    choose_masking_parameters,
    count_averaged_buffers,
    list_tensor_sizes,
)
from .requirements import OPEN_REQUIREMENTS
from .sampling import sample_uniform


@dataclass(frozen=True, slots=True)
class RoundOutline:
    """A round in which all sites of the federation are connected.

    Attributes:
        plan: The plan, as fitted at submission.
        layout: The model's layout.
        num_sites: Number of sites that train in the federation.
        num_needed: Fewest connected sites with which a round starts.
        num_invited: Number of sites in the round.
        quorum: Fewest updates with which it may finish.
        session: Its secure aggregation parameters, unless it has no protection or uses the committee.
    """

    plan: Plan
    layout: Layout
    num_sites: int
    num_needed: int
    num_invited: int
    quorum: int
    session: SessionDescriptor | None = None


def make_flat_layout(num_values: int) -> Layout:
    """Return the layout of a model with one trainable tensor."""
    return Layout((TensorSpec("values", (num_values,), "float32", Role.TRAINABLE),))


NOMINAL_LAYOUT = make_flat_layout(10**6)  # stands in for a model whose size is unknown


def outline_round(plan: Plan, num_sites: int, layout: Layout) -> RoundOutline:
    """Return the round of a fitted plan among ``num_sites`` sites whose policies allow it.

    Raises:
        ConfigError: The sites are too few or too many, or they would refuse the round.
    """
    num_needed = count_sites_needed(plan)
    if num_sites < num_needed:
        raise ConfigError(
            f"the plan needs {num_needed} sites, but there {_count(num_sites)}", hint=f"use {num_needed} sites"
        )
    outline = outline_cohort(plan, num_sites, layout)
    if not plan.mode.uses_session:
        return outline
    session, num_invited = outline_session(outline), outline.num_invited
    limits = OPEN_REQUIREMENTS.for_training(noised=plan.noises_sum)
    if objections := limits.list_objections(session, num_sites):
        text = f"even sites with the profile open refuse a round of {num_invited}: {objections[0].reason}"
        raise ConfigError(text)
    return replace(outline, session=session)


def outline_cohort(plan: Plan, num_sites: int, layout: Layout) -> RoundOutline:
    """Return a round without its session, among ``num_sites`` sites or the fewest for which the run waits."""
    num_needed = count_sites_needed(plan)
    num_sites = max(num_sites, num_needed)
    if plan.buffer is not None:
        num_invited, quorum = min(plan.buffer.size, num_sites), plan.fewest_updates
    else:
        sampled = sample_uniform(plan.cohort, [str(site) for site in range(num_sites)], seed=0, round=1)
        assert sampled is not None  # noqa: S101  (there are enough sites)
        num_invited, quorum = len(sampled.cohort), plan.fewest_updates if plan.gossip else sampled.quorum
        if plan.protection == "committee":
            num_invited, quorum = min(num_invited, MAX_UPLOADS), resolve_quorum(plan, min(sampled.target, MAX_UPLOADS))
    return RoundOutline(plan, layout, num_sites, num_needed, num_invited, quorum)


def count_sites_needed(plan: Plan) -> int:
    """Return the fewest sites with which a fitted plan can finish all its rounds."""
    if plan.buffer is not None:
        return max(plan.cohort.minimum, plan.fewest_updates)
    if plan.gossip is not None and plan.gossip.mixing == "masked":
        return max(plan.cohort.sites_needed, MIN_MASKED_SITES)
    return plan.cohort.sites_needed * min(plan.last_round, count_rest_rounds(plan) + 1)  # DP-FTRL rests each cohort


def choose_metrics_parameters(plan: Plan, num_sites: int) -> tuple[int, ModeParameters]:
    """Return the colluders and the masking parameters for the metrics of ``num_sites`` sites.

    Raises:
        ConfigError: The sites are too few.
    """
    colluders = resolve_colluders(plan, num_sites)
    least = max(plan.secure.min_sites, colluders + plan.secure.min_honest)
    if num_sites < least:
        raise ConfigError(f"{num_sites} sites in the roster have evaluated, and {least} are needed")
    # Where the cohort is large enough, also meet the limits of strict sites.
    masking = choose_masking_parameters(num_sites, colluders, max(least, DEFAULT_MIN_SITES))
    return colluders, replace(masking, min_survivors=min(num_sites, masking.min_survivors))


def outline_metrics_session(plan: Plan, num_sites: int) -> SessionDescriptor:
    """Return the session that sums the metrics of ``num_sites`` sites, or raise ConfigError if they are too few."""
    colluders, masking = choose_metrics_parameters(plan, num_sites)
    fields = session_fields(plan.evaluation.pooled_metrics, bytes(DIGEST_BYTES).hex())
    return outline_integer_sum(num_sites, colluders, masking, fields)


def outline_integer_sum(
    num_sites: int, colluders: int, masking: ModeParameters, fields: Mapping[str, Any]
) -> SessionDescriptor:
    """Return the session of an evaluation or a query among made-up sites. ``fields`` describe the vector."""
    return SessionDescriptor(
        suite=Suite.AES_256_CTR,
        federation="check",
        run="check",
        round=1,
        attempt=1,
        roster_digest=bytes(DIGEST_BYTES),
        participants=tuple(site.to_bytes(SITE_ID_BYTES) for site in range(num_sites)),
        degree=masking.degree,
        threshold=masking.threshold,
        dropouts=masking.dropouts,
        colluders=colluders,
        min_sites=masking.min_survivors,
        min_survivors=masking.min_survivors,
        deadlines_seconds=(1,) * NUM_DEADLINES,
        **fields,
    )


def outline_session(outline: RoundOutline) -> SessionDescriptor:
    """Return the session that a server would offer for a round, or raise ConfigError."""
    plan, digest = outline.plan, bytes(DIGEST_BYTES)
    participants = tuple(site.to_bytes(SITE_ID_BYTES) for site in range(outline.num_invited))
    sent = shrink_layout(outline.layout, plan.upload_compression)
    return build_session(
        plan,
        quorum=outline.quorum,
        run="check",
        round=1,
        attempt=1,
        roster=Roster("check", 1, (), bytes(64)),
        participants=participants,
        num_coordinates=sent.num_trainable,
        tensor_sizes=list_tensor_sizes(sent),
        num_buffers=count_averaged_buffers(plan, build_update_layout(plan.algorithm, outline.layout)),
        layout_digest=digest,
        model_digest=digest,
        config_digest=digest,
        staleness=dict.fromkeys(participants if plan.buffer else (), FRESH_WEIGHT),
    )


def _count(num_sites: int) -> str:
    return "is 1" if num_sites == 1 else f"are {num_sites}"
