"""Aggregation of updates that the server can read: by the plan's rule, or as the clipped mean of central DP.

Shape suffix: N updates.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np

from ...aggregators.aggregator import Aggregator
from ...aggregators.buffers import choose_buffer_combination
from ...aggregators.compute.engine import squared_norms
from ...aggregators.decision import WeightedSum
from ...core.notice import Notice
from ...core.site_names import format_sites
from ...models.structure import count_group_values
from ...privacy.mechanisms.central_dp import expected_sites
from ...privacy.mechanisms.clipped_mean import clipped_weights
from ..storage.records import UpdateScore
from .aggregate import Aggregate, RuleState, StepContext
from .central_dp import CentralDpRound
from .combine import map_trainable_rows
from .selection import apply_rule, gather_rule_input, score_update
from .update_file import UpdateFile


@dataclass(frozen=True, slots=True)
class SiteUpdate:
    """A site's decoded update.

    Attributes:
        round: The round in which it was assigned.
        discount: Its staleness factor.
    """

    file: UpdateFile
    num_examples: int
    round: int
    discount: float = 1.0


def aggregate_by_rule(
    aggregator: Aggregator,
    context: StepContext,
    updates: Mapping[str, SiteUpdate],
    *,
    seed: int,
    num_invalid: int,
    reference_site: str | None,
) -> Aggregate:
    """Let the aggregation rule score and select the updates, which are given by site.

    Args:
        seed: The seed for randomised rules.
        num_invalid: The number of further updates that were rejected on arrival.
        reference_site: The trusted site, for rules such as FLTrust.

    Raises:
        FoedusError: See ``Aggregator.decide``.
    """
    files = {site: update.file for site, update in updates.items()}
    inputs = gather_rule_input(
        aggregator, files, reference_site, context.aggregator_state, context.scratch("aggregator")
    )
    candidates = {site: updates[site] for site in inputs.updates}
    counts = [update.num_examples for update in candidates.values()]
    discounts = {site: update.discount for site, update in candidates.items()}
    decision = apply_rule(
        aggregator,
        inputs,
        counts,
        num_invalid,
        seed,
        context.workers,
        discounts=discounts,
        groups=count_group_values(context.model.layout.with_structure(context.structure)),
        scores=context.scores,
    )
    scores = {site: UpdateScore(update.round, None, None) for site, update in updates.items()}  # for the reference site
    weights = {}
    for index, (site, update) in enumerate(candidates.items()):
        scores[site] = score_update(aggregator, decision, index, update.round, update.num_examples)
        if index in decision.selected and update.num_examples:
            weights[site] = _weigh_site(aggregator, update.num_examples)
    return Aggregate(
        rows=list(inputs.updates.values()),
        combination=decision.combination,
        buffers=choose_buffer_combination(aggregator, decision, len(candidates)),
        scores=scores,
        sites=tuple(weights),
        total_weight=sum(weights.values()),
        norm_bound=None,  # even with clip_norm, one site can change how a rule weighs the others
        rule_state=RuleState(inputs.reference, inputs.state, keeps_update=aggregator.rule.reference == "optional"),
        notices=tuple(_warn_of_empty_sites(updates)),
    )


def aggregate_clipped(dp: CentralDpRound, context: StepContext, updates: Mapping[str, SiteUpdate]) -> Aggregate:
    """Clip the updates, which may be none, and divide their sum by the expected number of sites (DP-FedAvg)."""
    rows, expected = [update.file for update in updates.values()], expected_sites(dp.plan)
    norms_N = np.sqrt(squared_norms(map_trainable_rows(rows, context.model.layout), workers=context.workers))
    mean = WeightedSum(clipped_weights(norms_N, dp.clip_norm, expected))
    return Aggregate(
        rows=rows,
        combination=mean,
        buffers=mean,
        scores={site: UpdateScore(update.round, 1 / expected, None) for site, update in updates.items()},
        sites=tuple(updates),
        total_weight=len(updates),
        norm_bound=dp.clip_norm,
        norms_N=norms_N,
    )


def _warn_of_empty_sites(updates: Mapping[str, SiteUpdate]) -> Iterator[Notice]:
    """Name the sites without training data. Their updates are valid, so they never count as missing."""
    if empty := sorted(site for site, update in updates.items() if not update.num_examples):
        names = format_sites(empty)
        text = f"{names} trained on no examples, and so added nothing to the round. Check the training data there."
        yield Notice("sites_without_examples", text)


def _weigh_site(aggregator: Aggregator, num_examples: int) -> int:
    if aggregator.weighting == "uniform":
        return 1
    return min(num_examples, aggregator.max_examples or num_examples)
