"""The notice of a run's duration and traffic, from the times that its sites have measured in their reviews."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress

from ...core.notice import Notice
from ...errors import ConfigError
from ...planning.check.duration import describe_run_cost
from ...planning.outline import outline_round
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Run
from ..studies.review import list_reviews


def announce_estimate(fed: Federation, run: Run, sites: Collection[str]) -> None:
    """Record how long a run among ``sites`` will take, if any of them knows its own time."""
    reviews = list_reviews(fed, run.id)
    seconds = max((reviews[site].training_seconds for site in sites if site in reviews), default=0)
    if not seconds:
        return
    with suppress(ConfigError):  # the round explains why it cannot run
        outline = outline_round(run.plan, len(sites), fed.layout(run.initial_sha256))
        record_notice(fed, run.id, Notice("run_estimate", describe_run_cost(outline, seconds), "info"))
