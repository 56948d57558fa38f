"""Application of the aggregation rule to a round's updates, and the resulting per-site scores.

Notation: f is the number of Byzantine updates that the rule tolerates. The shape suffix N is the updates.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import MappingProxyType

from ...aggregators.aggregator import Aggregator
from ...aggregators.compute.rows import Rows
from ...aggregators.compute.workers import Threads
from ...aggregators.decision import Decision
from ..storage.blobs import WrittenFile
from ..storage.records import UpdateScore
from .aggregator_state import LAST_AGGREGATE, StoredRows, add_to_histories
from .combine import map_trainable_rows
from .update_file import UpdateFile

LARGEST_SCORE = 1e300  # an infinite score is written as this


@dataclass(frozen=True, slots=True)
class RoundInput:
    """The input of an aggregation rule in one round.

    Attributes:
        updates: The updates to aggregate, sorted by site name.
        reference: Extra rows that the rule needs: a trusted update, the last aggregate or update histories.
        state: The histories including this round, if the rule keeps them.
    """

    updates: Mapping[str, UpdateFile]
    reference: Rows | None
    state: WrittenFile | None


def gather_rule_input(
    aggregator: Aggregator,
    updates: Mapping[str, UpdateFile],
    reference_site: str | None,
    before: Path | None,
    out: Path,
) -> RoundInput:
    """Collect the updates and the reference rows that the rule needs.

    Args:
        reference_site: The trusted site, for rules such as FLTrust.
        before: The aggregator's state after the previous round.
        out: The path for the new histories, if the rule keeps them.

    Raises:
        Corrupt: The previous state belongs to another model.
        StoreError: A file cannot be read or written.
    """
    others = {site: updates[site] for site in sorted(updates) if site != reference_site}
    layout = next(iter(updates.values())).layout
    match aggregator.rule.reference:
        case "none":
            return RoundInput(others, None, None)
        case "required":
            assert reference_site is not None  # noqa: S101  (the plan was checked, the round waited for it)
            return RoundInput(others, map_trainable_rows([updates[reference_site]]), None)
        case "optional":
            last = StoredRows.open(before, layout).rows([LAST_AGGREGATE], layout) if before else None
            return RoundInput(others, last, None)
        case "history":
            state = add_to_histories(before, others, layout, out)
            return RoundInput(others, StoredRows.open(out, layout).rows(others, layout), state)


def apply_rule(
    aggregator: Aggregator,
    inputs: RoundInput,
    num_examples: Sequence[int],
    num_refused: int,
    seed: int,
    workers: Threads | None = None,
    *,
    discounts: Mapping[str, float] | None = None,
    groups: Sequence[int] = (),
    scores: Mapping[str, float] = MappingProxyType({}),
) -> Decision:
    """Call ``Aggregator.decide`` on the updates, each scaled by its site's staleness discount.

    ``num_refused`` further updates were rejected on arrival as invalid. They count against the rule's f.
    """
    rows = map_trainable_rows(list(inputs.updates.values()))
    if aggregator.rule.f != 0:  # with f = 0, invalid updates are simply dropped
        aggregator = aggregator.without(num_refused, rows.num_rows + num_refused)
    discounts_N = 1.0 if discounts is None else [discounts[site] for site in inputs.updates]
    return aggregator.decide(
        rows,
        num_examples,
        reference=inputs.reference,
        discounts_N=discounts_N,
        seed=seed,
        workers=workers,
        groups=groups,
        scores_N=[scores.get(site, 0.0) for site in inputs.updates],
    )


def draw_seed(run: str, round: int, update_digests: Iterable[str]) -> int:
    """Derive a seed from all update digests, so that a restart reproduces it and no site can predict it."""
    text = "/".join(["foedus", "aggregate", run, str(round), *update_digests])
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")


def score_update(aggregator: Aggregator, decision: Decision, index: int, round: int, num_examples: int) -> UpdateScore:
    """Return the weight, score and exclusion reason of the update at ``index``, which was assigned in ``round``.

    Under a weighted rule, an update with zero examples has zero weight and is not reported as excluded. Other rules
    score it like any update, so a site cannot avoid scrutiny by reporting zero examples.
    """
    reason = ""
    scored = num_examples or not aggregator.rule.weighable or index in decision.refused
    if scored and index not in decision.selected:
        reason = explain_exclusion(aggregator.name, decision, index)
    weight = None if decision.weights_N is None else float(decision.weights_N[index])
    return UpdateScore(round, weight, get_score(decision, index), reason)


def explain_exclusion(rule: str, decision: Decision, index: int) -> str:
    """Return the reason why the update at ``index`` was not selected."""
    return decision.refused.get(index, f"excluded by {rule}")


def get_score(decision: Decision, index: int) -> float | None:
    """Return an update's score, capped for storage, or None if the rule gave it none."""
    if decision.scores_N is None or math.isnan(decision.scores_N[index]):
        return None
    return min(float(decision.scores_N[index]), LARGEST_SCORE)
