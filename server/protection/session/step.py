"""The aggregate of a secure aggregation session: the unmasked mean."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import numpy as np

from ....aggregators.decision import WeightedSum
from ....algorithms.compression.uploads import shrink_layout
from ....algorithms.extras import build_update_layout
from ....privacy.secagg.client.dp_events import max_update_norm
from ....privacy.secagg.parameters.descriptor import FRESH_WEIGHT, SessionDescriptor
from ....privacy.secagg.server.state_machine import MaskingServer
from ....protos.messages import Phase, Work
from ...federation import Federation
from ...model_update.aggregate import Aggregate
from ...monitoring.notice_sources.precision import STALENESS_CAPPED
from ...rounds.buffer import weigh_by_staleness
from ...rounds.closed_round import ClosedRound
from ...rounds.compression.updates import open_update
from ...rounds.dp_step import account_secagg_release
from ...storage.records import UpdateScore
from .shared_noise import unmask_gradient_step
from .unmasking import unmask_mean


async def aggregate_session(fed: Federation, round: ClosedRound) -> Aggregate:
    """Unmask the round's sum and return its mean.

    Raises:
        SecureSumFailed: Shares are missing or invalid.
    """
    session = fed.secagg.current(Work(round.run.id, round.record.number, Phase.TRAIN))
    state, names = session.state.snapshot(), session.names
    weights = weigh_by_staleness(fed, round.run, round.record)
    aggregate = await round.temporary.write_in_thread(lambda: _unmask(fed, round, state, names, weights))
    return replace(aggregate, noised=account_secagg_release(fed, session.descriptor))


def _unmask(
    fed: Federation, round: ClosedRound, state: MaskingServer, names: Mapping[bytes, str], weights: Mapping[str, int]
) -> Aggregate:
    """``names`` has the participants' names by id, and ``weights`` their staleness weights by name."""
    plan, number, session = round.run.plan, round.record.number, state.descriptor

    def locate_upload(id: bytes) -> Path:
        return fed.inbox.update(round.run.id, number, names[id])

    layout = build_update_layout(plan.algorithm, round.context.model.layout, number)
    sent, scale = shrink_layout(layout, plan.upload_compression), _compute_step_scale(weights, state, names)
    if session.shares_noise:
        unmasked = unmask_gradient_step(state, round, locate_upload)
    else:
        unmasked = unmask_mean(state, plan, locate_upload, sent, round.temporary.add("sum"), scale)
    scores = {names[id]: UpdateScore(number, weight=None, score=None) for id in state.masked}
    combination = WeightedSum(np.array([unmasked.scale]))
    reweighted = len({session.discount(id) / weights[names[id]] for id in state.masked if weights}) > 1
    return Aggregate(
        rows=[open_update(plan, number, layout, unmasked.path)],
        combination=combination,
        buffers=combination,
        scores={part.site: scores.get(part.site, UpdateScore(assigned, 0.0, None)) for assigned, part in round.parts},
        sites=tuple(scores),
        total_weight=unmasked.total_weight,
        norm_bound=_find_norm_bound(session),
        clipped=unmasked.clipped,
        equal_weights=session.max_weight == 1 and not session.shares_noise,
        notices=(*unmasked.notices, STALENESS_CAPPED) if reweighted else unmasked.notices,
    )


def _find_norm_bound(session: SessionDescriptor) -> float | None:
    """Return the bound on each site's update if the session yields one sum of clipped, equally weighted updates."""
    if session.weighted or session.staleness or session.shares_noise:
        return None
    # The fixed-point format does not bound the norm after rounding.
    return max_update_norm(session) if session.fixed_point is None else None


def _compute_step_scale(weights: Mapping[str, int], state: MaskingServer, names: Mapping[bytes, str]) -> float:
    """Return the factor that restores the step size after staleness weights were capped so that none dominates."""
    session = state.descriptor
    if not session.staleness:
        return 1.0
    summed = state.masked
    return sum(weights[names[site]] for site in summed) / (sum(map(session.discount, summed)) * FRESH_WEIGHT)
