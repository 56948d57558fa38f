"""The result of a trial run: an estimate of the real run's duration and traffic, and no model."""

from __future__ import annotations

import json
from collections import defaultdict
from statistics import median

from sqlalchemy import select

from ...core.notice import Notice
from ...core.review_rules import TRIAL_ESTIMATE, VARYING_LENGTHS
from ...core.site_names import format_sites
from ...errors import RunStateError
from ...planning.check.duration import describe_run_cost, extrapolate_seconds, format_duration
from ...planning.outline import outline_round
from ..federation import Federation
from ..notices import record_notice
from ..storage.database import matching
from ..storage.database.schema import TIMELINES
from ..storage.records import Run
from ..studies.review import list_reviews


def require_real(run: Run) -> None:
    """Raise ``RunStateError`` if a run's models come from synthetic records."""
    if run.plan.trial:
        text = f"run {run.id} is a trial run on synthetic records, so it has no model to use"
        raise RunStateError(text, hint="submit the plan without --trial")


def record_estimate(fed: Federation, run: Run) -> None:
    """Record what the rounds of a finished trial run imply for the real one."""
    plan, rounds = run.plan, fed.rounds.all(run.id)
    ends = [one.started for one in rounds[1:]] + [fed.clock.now()]
    seconds = extrapolate_seconds(plan, [end - one.started for one, end in zip(rounds, ends, strict=True)])
    text = f"The real run's {plan.rounds} rounds would take about {format_duration(seconds)}, plus data loading."
    if by_site := _time_sites(fed, run):
        slowest = max(by_site, key=by_site.__getitem__)
        text += f" The slowest site is {slowest}, with {format_duration(by_site[slowest])} per round."
    reviews = list_reviews(fed, run.id)
    if guessed := [site for site in sorted(reviews) if any(VARYING_LENGTHS in one for one in reviews[site].warnings)]:
        text += f" These times may be far off, because {VARYING_LENGTHS} at {format_sites(guessed)}."
    outline = outline_round(plan, len(rounds[-1].available), fed.layout(run.initial_sha256))
    record_notice(fed, run.id, Notice(TRIAL_ESTIMATE, f"{text} {describe_run_cost(outline, 0)}", "info"))


def _time_sites(fed: Federation, run: Run) -> dict[str, float]:
    """Return each site's median time to download, train and upload, as it has reported it."""
    fed.activity.flush()
    rows = fed.runs.store.query(lambda: select(TIMELINES).where(matching(TIMELINES, "run", phase="train")), run=run.id)
    seconds = defaultdict(list)
    for row in rows:
        seconds[row["site"]].append(sum(end - start for _, start, end in json.loads(row["activities"]) if end))
    return {site: median(values) for site, values in seconds.items()}
