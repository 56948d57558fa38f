"""The memory of a rule that carries each site's score over the rounds. It is committed with each round's model."""

from __future__ import annotations

from ...aggregators.protocols import is_group_rule
from ...aggregators.registry import aggregator_for
from ..federation import Federation
from ..storage.records import Run


def load_scores(fed: Federation, run: Run, number: int) -> dict[str, float]:
    """Return the scores with which the sites enter a round. A site cannot clear its score by missing rounds."""
    if not is_group_rule(aggregator_for(run.plan.aggregator).rule):
        return {}
    return fed.participations.last_scores(run.id, number)
