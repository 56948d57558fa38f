"""The aggregate of a round without secure aggregation, in which the server reads every update."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import replace

from ....aggregators.registry import aggregator_for
from ....algorithms.extras import build_update_layout
from ....models.modelfile import ModelFile
from ....planning.staleness import discount
from ...federation import Federation
from ...model_update.aggregate import Aggregate
from ...model_update.fedasync import write_fedasync_update
from ...model_update.plain import SiteUpdate, aggregate_by_rule, aggregate_clipped
from ...model_update.selection import draw_seed
from ...monitoring.notice_sources.precision import check_plain_weights
from ...rounds.closed_round import ClosedRound
from ...rounds.compression.updates import open_update


async def aggregate_plain(fed: Federation, round: ClosedRound) -> Aggregate:
    """Apply the plan's rule to the updates or, under central DP, clip and average them."""
    run, context = round.run, round.context
    if (dp := context.central_dp) is not None:
        return await asyncio.to_thread(lambda: aggregate_clipped(dp, context, _open_updates(fed, round)))
    # Each invalid update lowers f, the rule's bound on Byzantine sites, unless its site later sent a valid one.
    invalid = {*fed.participations.list_invalid(run.id, context.number)} - {part.site for _, part in round.parts}
    bases = fed.rounds.bases(run.id, {number for number, _ in round.parts})

    def apply_rule() -> Aggregate:
        updates = _open_updates(fed, round)
        mixes = run.plan.buffer is not None and run.plan.buffer.algorithm == "fedasync"
        if mixes and not context.model.layout.needs_scale:
            updates = {site: _rebase(fed, round, site, update, bases) for site, update in updates.items()}
        return aggregate_by_rule(
            aggregator_for(run.plan.aggregator),
            context,
            updates,
            seed=draw_seed(run.id, context.number, [part.sha256 or "" for _, part in round.parts]),
            num_invalid=len(invalid),
            reference_site=run.plan.aggregator.reference,
        )

    aggregate = await round.temporary.write_in_thread(apply_rule)
    capped = check_plain_weights(run.plan, (part for _, part in round.parts))
    return replace(aggregate, notices=(*aggregate.notices, *capped))


def _open_updates(fed: Federation, round: ClosedRound) -> dict[str, SiteUpdate]:
    run, context = round.run, round.context
    layout = build_update_layout(run.plan.algorithm, context.model.layout)
    updates = {}
    for number, part in round.parts:
        file = open_update(run.plan, number, layout, fed.inbox.update(run.id, number, part.site))
        staleness = discount(run.plan.buffer, context.number - number)
        updates[part.site] = SiteUpdate(file, part.num_examples, number, staleness)
    return updates


def _rebase(fed: Federation, round: ClosedRound, site: str, update: SiteUpdate, bases: Mapping[int, str]) -> SiteUpdate:
    """Express a FedAsync update relative to the newest model. ``bases`` has each round's model digest."""
    base, out = ModelFile.open(fed.blobs.path(bases[update.round])), round.temporary.add(f"from-{site}")
    return replace(update, file=write_fedasync_update(update.file, base, round.context.model, update.discount, out))
