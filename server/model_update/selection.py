"""Before a round's updates are combined: what the rule is shown, what it decides, how that is recorded."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from ...aggregators.aggregator import Aggregator
from ...aggregators.compute.rows import Rows
from ...aggregators.compute.workers import Workers
from ...aggregators.decision import Decision
from ..storage.blobs import WrittenFile
from ..storage.records import Participation, UpdateScore
from .aggregator_state import LAST_AGGREGATE, StoredRows, add_to_histories
from .combine import map_trainable_rows
from .update_file import UpdateFile

LARGEST_SCORE = 1e300  # an infinite score is written as this


@dataclass(frozen=True, slots=True)
class RoundInput:
    """What a rule is shown of a round.

    Attributes:
        updates: those to be combined, by site, in the order of their names.
        reference: the rows that the rule wants beside them.
        state: the histories with this round's updates in them, for a rule that keeps some.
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
    """Gather what the rule is shown.

    Args:
        aggregator: the rule.
        updates: the round's, by site.
        reference_site: whose update the others are measured by, if the rule wants one.
        before: the aggregator's state after the round before.
        out: where the histories appear, for a rule that keeps some.

    Raises:
        Corrupt: the state before is another run's.
        StoreError: a file could not be read or written.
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
    hearing: RoundInput,
    num_examples: Sequence[int],
    num_refused: int,
    seed: int,
    workers: Workers | None = None,
    *,
    discounts: Mapping[str, float] | None = None,
) -> Decision:
    """What the rule makes of the updates; ``num_refused`` more were worthless and never came so far.

    It is shown each update times its discount, by site, if there are some.

    Raises:
        FoedusError: as ``Aggregator.decide``.
    """
    rows = map_trainable_rows(list(hearing.updates.values()))
    if aggregator.rule.f != 0:  # a rule that withstands nobody goes on without those that were refused
        aggregator = aggregator.without(num_refused, rows.num_rows + num_refused)
    discounts_N = 1.0 if discounts is None else [discounts[site] for site in hearing.updates]
    return aggregator.decide(
        rows, num_examples, reference=hearing.reference, discounts_N=discounts_N, seed=seed, workers=workers
    )


def draw_seed(run: str, round: int, update_digests: Iterable[str]) -> int:
    """A seed that a restart finds again, and that no site can foresee: it hangs on everybody's update."""
    text = "/".join(["foedus", "aggregate", run, str(round), *update_digests])
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8], "big")


def list_site_decisions(
    aggregator: Aggregator, parts: Sequence[tuple[int, Participation]], hearing: RoundInput, decision: Decision
) -> dict[str, UpdateScore]:
    """What became of each update, by site.

    One that rests on no example weighs nothing under a rule that knows shares, and that is not held against its
    site. Under any other it has its say, and is judged like all: to claim nothing is no disguise.
    """
    places = {site: index for index, site in enumerate(hearing.updates)}
    found = {}
    for number, part in parts:
        index = places.get(part.site)
        if index is None:
            found[part.site] = UpdateScore(number, weight=None, score=None)
            continue
        reason = ""
        judged = part.num_examples or not aggregator.rule.weighable or index in decision.refused
        if judged and index not in decision.selected:
            reason = explain_exclusion(aggregator.name, decision, index)
        weights_N = decision.weights_N
        found[part.site] = UpdateScore(
            number,
            weight=None if weights_N is None else float(weights_N[index]),
            score=get_score(decision, index),
            reason=reason,
        )
    return found


def explain_exclusion(rule: str, decision: Decision, index: int) -> str:
    """Why an update that is not selected takes no part."""
    return decision.refused.get(index, f"{rule} left it out")


def get_score(decision: Decision, index: int) -> float | None:
    """An update's score as it is recorded; None where the rule has given it none."""
    if decision.scores_N is None or math.isnan(decision.scores_N[index]):
        return None
    return min(float(decision.scores_N[index]), LARGEST_SCORE)
