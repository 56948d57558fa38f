"""Construction of session descriptors: the secure aggregation parameters that every site verifies."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import Any

from ....algorithms.compression.uploads import shrink_layout
from ....algorithms.extras import build_update_layout
from ....algorithms.tuning.run_structure import bind_structure
from ....models.layout import Layout
from ....plan import Plan
from ....planning.shared_noise import count_shared_statistics
from ....privacy.secagg.crypto.prg import Suite
from ....privacy.secagg.crypto.roster import Roster
from ....privacy.secagg.parameters.descriptor import NUM_DEADLINES, SessionDescriptor
from ....privacy.secagg.parameters.mode_parameters import ModeParameters
from ....privacy.secagg.planning.session import build_session, count_averaged_buffers, list_tensor_sizes
from ....protos.config_digest import config_sha256
from ....protos.messages import Assignment, Work
from ...storage.records import Round


def build_descriptor(
    plan: Plan,
    round: Round,
    assignment: Assignment,
    layout: Layout,
    roster: Roster,
    participants: tuple[bytes, ...],
    staleness: Mapping[bytes, int],
    equal_weights: bool = False,
) -> SessionDescriptor:
    """Build the descriptor of one attempt at a training round.

    Args:
        participants: The ids of the cohort's sites, in any order.
        staleness: Each participant's staleness weight in an asynchronous run, otherwise empty.
        equal_weights: Whether the run has fallen back to equal weights.

    Raises:
        ConfigError: A session parameter is out of range.
    """
    layout = bind_structure(layout, plan.algorithm)
    num_buffers = count_averaged_buffers(plan, build_update_layout(plan.algorithm, layout, round.number))
    sent = shrink_layout(layout, plan.upload_compression)
    return build_session(
        plan,
        quorum=round.quorum,
        run=round.run,
        round=round.number,
        attempt=round.attempt,
        roster=roster,
        participants=participants,
        num_coordinates=sent.num_trainable + count_shared_statistics(plan.example_privacy, layout),
        layout_digest=bytes.fromhex(layout.digest),
        model_digest=bytes.fromhex(round.base_sha256),
        config_digest=config_sha256(assignment),
        staleness=staleness,
        num_buffers=num_buffers,
        equal_weights=equal_weights,
        tensor_sizes=list_tensor_sizes(sent),
    )


def build_integer_descriptor(
    work: Work,
    attempt: int,
    roster: Roster,
    participants: Collection[bytes],
    masking: ModeParameters,
    colluders: int,
    min_sites: int,
    deadline_seconds: float,
    fields: Mapping[str, Any],
) -> SessionDescriptor:
    """Build the descriptor of a masked integer sum, for a query or an evaluation. ``fields`` describe the vector."""
    return SessionDescriptor(
        suite=Suite.AES_256_CTR,
        federation=roster.federation,
        run=work.run,
        round=work.round,
        attempt=attempt,
        roster_digest=roster.digest,
        participants=tuple(sorted(participants)),
        degree=masking.degree,
        threshold=masking.threshold,
        dropouts=masking.dropouts,
        colluders=colluders,
        min_sites=min_sites,
        min_survivors=masking.min_survivors,
        deadlines_seconds=(math.ceil(deadline_seconds),) * NUM_DEADLINES,
        **fields,
    )
