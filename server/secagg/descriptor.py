"""What a round's secure sum is about: from the plan and the cohort to the descriptor that every site checks."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ...errors import ConfigError
from ...layout import Layout
from ...plan import Plan
from ...privacy.secagg.crypto.roster import Roster
from ...privacy.secagg.parameters.descriptor import FIXED_POINT_VERSION, STALE_VERSION, SessionDescriptor
from ...privacy.secagg.planning.session import build_session, count_averaged_buffers
from ...protos.config_digest import config_sha256
from ...protos.messages import Assignment
from ..storage.records import Round


def build_descriptor(
    plan: Plan,
    round: Round,
    order: Assignment,
    layout: Layout,
    roster: Roster,
    participants: tuple[bytes, ...],
    staleness: Mapping[bytes, int],
    outdated: Collection[str] = (),
) -> SessionDescriptor:
    """The session of one attempt at a round.

    Args:
        plan: the run's.
        round: with its number, attempt and quorum.
        order: the assignment that every site of the cohort gets.
        layout: of the model.
        roster: signed by the operator.
        participants: the ids of the cohort's sites, in any order.
        staleness: what each one's update weighs for its age, where they lay ready; else empty.
        outdated: names of the participants that do not support the fixed-point format.

    Raises:
        ConfigError: there can be no such session; the reason says which of its numbers is out of range.
    """
    num_buffers = count_averaged_buffers(plan, layout)
    if num_buffers and outdated:
        raise ConfigError(
            f"foedus at {', '.join(sorted(outdated))} is too old to mask the model's buffers: upgrade it, or set "
            'aggregator.buffers to "local"'
        )
    return build_session(
        plan,
        quorum=round.quorum,
        run=round.run,
        round=round.number,
        attempt=round.attempt,
        roster=roster,
        participants=participants,
        num_coordinates=layout.num_trainable,
        layout_digest=bytes.fromhex(layout.digest),
        model_digest=bytes.fromhex(round.base_sha256),
        config_digest=config_sha256(order),
        staleness=staleness,
        num_buffers=num_buffers,
        version=STALE_VERSION if outdated else FIXED_POINT_VERSION,
    )
