"""The values of the templates of one run: overview, learning, privacy, updates and traffic."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import Any

from ...core.metric_direction import GLOBAL_PREFIX
from ...metrics.labels import describe_pooling
from ...protos.v1 import operations_pb2 as pb
from ...server.api.messages import MAX_CURVES, MAX_ROUNDS, RunProgress, SiteTotals, SiteWork
from ...server.api.privacy import describe_privacy, read_guarantees
from ...server.api.skill import find_interval, format_interval
from ...server.storage.records import EXCLUDED
from ...web.axes import fit_axis
from . import charts
from .noise import collect_noisy, is_noisy
from .pages import personal
from .pages.budgets import find_largest, list_spending
from .pages.performance import select_curves
from .pages.scores import is_unselected, plot_weights, score_map
from .pages.settings import list_settings
from .parameters import Parameters
from .source import Source
from .status import describe_status, describe_wait

Values = dict[str, Any]

MAX_CELLS = 3000  # in the map of updates
REPORT_SECONDS = 3.0  # a younger round that has no timelines yet is not shown by default
MAX_BY_NAME = 12  # with more sites, the slowest come first
UNITS = ((2 * 3600.0, 3600.0, "Hours"), (180.0, 60.0, "Minutes"), (0.0, 1.0, "Seconds"))  # from, length, name


async def build_run(source: Source, id: str, tab: str, parameters: Parameters) -> Values:
    """Return the values of one of ``TABS``, with those of the heading that all share."""
    progress = await source.read_progress(id)
    plan = dict(progress.run.plan)
    shared = {"progress": progress, "run": progress.run, "plan": plan, "status": describe_status(progress)}
    shared["wait"] = describe_wait(progress)
    shared |= {"verdict": await source.read_verdict(progress.run), "settings": list_settings(plan)}
    return shared | {"tab": tab, "tabs": list(TABS)} | await TABS[tab](source, progress, plan, parameters)


async def _build_overview(source: Source, progress: RunProgress, plan: Values, parameters: Parameters) -> Values:
    latest = progress.round
    young = progress.run.state == "running" and progress.time - progress.started < REPORT_SECONDS
    default = progress.timed_round if young and progress.timed_round else latest
    number = min(parameters.get_number("round") or default, latest)
    curves, work, totals = await asyncio.gather(
        source.read_curves(progress, parameters.get_text("metric"), with_range=True),
        source.read_work(progress, number, number),
        _read_ledger_totals(source, progress),
    )
    started = max((point.started_unix_seconds for point in curves.points if point.round <= number), default=0.0)
    metric = curves.metrics[0] if curves.metrics else plan["evaluation"]["metric"]
    evaluated = charts.collect_metric(curves, metric)
    recent = [point for point in curves.points if point.finished_unix_seconds][-20:]
    durations = sorted(point.finished_unix_seconds - point.started_unix_seconds for point in recent)
    pooled = json.loads(curves.pooled_json or "null")
    pooled_metric, interval = find_interval({"pooled": pooled}, metric)
    return _describe_privacy(progress, plan, curves, totals) | {
        "metric": metric,
        "metrics": curves.metrics,
        "latest": max(evaluated.items(), default=None),
        "is_noisy": is_noisy(plan, curves),
        "noisy": collect_noisy(curves, metric).get(max(evaluated, default=0)),
        "chart": charts.specify_metric(curves, metric, is_noisy=is_noisy(plan, curves)),
        "pooled": pooled,
        "pooled_metric": pooled_metric,
        "pooled_latest": format_interval(interval) if interval else "",
        "stride": curves.stride,
        "round_seconds": durations[len(durations) // 2] if durations else None,
        "timeline": lay_out(number, work, progress, started),
        "pinned": parameters.get_number("round"),
        "code": progress.run.code,
    }


async def _build_learning(source: Source, progress: RunProgress, plan: Values, parameters: Parameters) -> Values:
    curves = await source.read_curves(progress, parameters.get_text("metric"), with_range=True)
    comparison = await _compare_models(source, progress, plan, curves)
    pooled = json.loads(curves.pooled_json or "null")
    num_points = {
        name: sum(name in one.evaluation_metrics or name in one.training_metrics for one in curves.points)
        for name in curves.metrics[:MAX_CURVES]
    }
    noisy = is_noisy(plan, curves)
    drawn = [(name, charts.specify_metric(curves, name, is_noisy=noisy)) for name in select_curves(num_points, pooled)]
    latest = next((list(point.evaluation_metrics) for point in reversed(curves.points) if point.evaluation_metrics), [])
    values = {"charts": drawn, "metrics": curves.metrics, "stride": curves.stride, "comparison": comparison}
    return values | {"pooled": pooled, "pooling": describe_pooling(latest, pooled)}


async def _compare_models(
    source: Source, progress: RunProgress, plan: Values, curves: pb.Curves
) -> personal.Comparison | None:
    """Compare the personal and global models in the latest evaluation, if the run is personalised."""
    evaluated = [point for point in curves.points if point.evaluation_metrics]
    if not evaluated or all(notice.code != personal.NOTICE for notice in progress.run.notices):
        return None
    point, main = evaluated[-1], curves.metrics[0] if curves.metrics else plan["evaluation"]["metric"]
    names = [
        prefix + name
        for name in personal.choose_metrics(point.evaluation_metrics, main)
        for prefix in ("", GLOBAL_PREFIX)
    ]
    parts = (one.participation for one in await source.read_work(progress, point.round, point.round, metrics=names))
    reports = [
        (part.site, part.num_examples, part.metrics)
        for part in parts
        if (part.phase, part.verdict) == ("evaluate", "accepted")
    ]
    return personal.compare(point.round, point.evaluation_metrics, reports, main)


async def _build_privacy(source: Source, progress: RunProgress, plan: Values, _parameters: Parameters) -> Values:
    curves, totals = await asyncio.gather(source.read_curves(progress), _read_ledger_totals(source, progress))
    values = _describe_privacy(progress, plan, curves, totals)
    return values | {"chart": charts.specify_epsilon(curves, (values["account"] or {}).get("target_epsilon"))}


async def _build_updates(source: Source, progress: RunProgress, _plan: Values, parameters: Parameters) -> Values:
    totals, latest = await source.read_totals(progress), progress.round
    span = max(5, min(MAX_ROUNDS, MAX_CELLS // max(1, len(totals))))
    last = min(parameters.get_number("round") or latest, latest)
    numbers = range(max(1, last - span + 1), last + 1)
    work = await source.read_work(progress, numbers[0], last, scores_only=True) if numbers else []
    # An update is accepted on arrival, and counts only once the rule has run.
    undecided = latest if progress.round_state in ("collecting", "closed") else 0
    parts = {
        number: [vars(one.participation) for one in group]
        for number, group in groupby(work, lambda one: one.round)
        if number != undecided
    }
    rounds = [{"number": number, "participations": parts.get(number, [])} for number in numbers]
    rows = score_map(rounds)
    problems = [
        tally
        for site in totals
        for tally in site.tallies
        if tally.latest.verdict not in ("accepted", "asked")
        and not is_unselected(tally.latest.code, tally.latest.reason)
    ]
    return {
        "scores": sorted(rows, key=lambda row: -row.num_outlying),
        "weights": plot_weights(rounds),
        "numbers": numbers,
        "span": span,
        "sites": [counts for site in totals if (counts := _count_updates(site))["asked"] or site.status],
        "problems": sorted(problems, key=lambda tally: -tally.latest_round),
    }


async def _build_traffic(source: Source, progress: RunProgress, _plan: Values, _parameters: Parameters) -> Values:
    curves, totals = await asyncio.gather(source.read_curves(progress), source.read_totals(progress))
    recorded = [point.round for point in curves.points if point.HasField("traffic")]
    traffic = [site.traffic for site in totals if site.traffic]
    return {
        "chart": charts.specify_traffic(curves),
        "stride": curves.stride,
        "sites": [site for site in totals if site.tallies or site.traffic],
        "recorded_from": recorded[0] if recorded and recorded[0] > curves.points[0].round else None,
        "down": sum(down for down, _ in traffic),
        "up": sum(up for _, up in traffic),
        "most": max([1, *map(sum, traffic)]),
    }


TABS: Mapping[str, Callable[[Source, RunProgress, Values, Parameters], Awaitable[Values]]] = {
    "overview": _build_overview,
    "learning": _build_learning,
    "privacy": _build_privacy,
    "updates": _build_updates,
    "traffic": _build_traffic,
}


async def _read_ledger_totals(source: Source, progress: RunProgress) -> list[SiteTotals]:
    return await source.read_totals(progress) if progress.run.privacy_reports else []


def _describe_privacy(progress: RunProgress, plan: Values, curves: pb.Curves, totals: Sequence[SiteTotals]) -> Values:
    tallies = [one for site in totals for one in site.tallies]
    work = [(one.latest.site, one.latest.phase, one.latest.verdict, one.latest_round) for one in tallies]
    guarantees = read_guarantees(progress.run.privacy_reports, work, progress.run.unevaluated_sites)
    spending = list_spending(plan, {site: one.to_json() if one else None for site, one in guarantees.items()})
    return {
        "statement": describe_privacy(
            plan, [curves.account_json], guarantees, progress.run.calibrated_rounds, progress.run.lineage_json
        ),
        "account": json.loads(curves.account_json) if curves.account_json else None,
        "spending": spending,
        "largest": find_largest(spending),
    }


def _count_updates(site: SiteTotals) -> Values:
    counts = dict.fromkeys(("asked", "accepted", "excluded", "rejected", "missing", "examples"), 0)
    for tally in sorted(site.tallies, key=lambda tally: tally.latest_round):
        part = tally.latest
        if part.phase == "train":
            counts["asked"] += tally.count
            counts["examples"] = part.num_examples or counts["examples"]
            if part.verdict != "asked":
                known = part.verdict if part.verdict in ("accepted", "rejected") else "missing"
                counts["excluded" if part.code == EXCLUDED else known] += tally.count
    return {
        "site": site.site,
        "status": site.status,
        "counted": site.num_counted,
        "num_rounds": site.num_rounds,
        **counts,
    }


@dataclass(frozen=True, slots=True)
class Bar:
    """An activity. ``seconds`` is None if it was interrupted and its end is unknown."""

    kind: str
    started: float
    seconds: float | None


@dataclass(slots=True)
class Lane:
    """A site's row."""

    site: str
    state: str
    reason: str = ""
    bars: list[Bar] = field(default_factory=list)

    @property
    def ended(self) -> float:
        """The end of its last activity, or 0."""
        return max((bar.started + (bar.seconds or 0.0) for bar in self.bars), default=0.0)

    def sum_seconds(self, kind: str) -> float | None:
        """Return the time spent on an activity, or None if it is not known."""
        seconds = [bar.seconds for bar in self.bars if bar.kind == kind]
        return None if not seconds or None in seconds else sum(filter(None, seconds))


@dataclass(frozen=True, slots=True)
class RoundTimeline:
    """A timeline of ``seconds`` from the time ``origin``. Ticks are (percent, label), in ``unit``."""

    number: int
    lanes: list[Lane]
    origin: float
    seconds: float
    unit: str
    ticks: list[tuple[float, str]]

    def place(self, unix_seconds: float) -> float:
        """Return the position of a time, in percent."""
        return round(100 * min(max((unix_seconds - self.origin) / self.seconds, 0.0), 1.0), 2)


def lay_out(number: int, work: Sequence[SiteWork], progress: RunProgress, started: float) -> RoundTimeline:
    """Lay out a round that opened at ``started``. No site's report can move the origin before that time."""
    live = {site.site: site for site in progress.sites}
    lanes: dict[str, Lane] = {}
    for one in sorted(work, key=lambda one: one.participation.phase not in ("train", "prepare")):
        part, current = one.participation, live.get(one.participation.site)
        lane = lanes.setdefault(part.site, Lane(part.site, "done"))
        due = part.verdict == "asked"
        if due:
            lane.state = current.state if current else "working" if progress.run.state == "running" else "no response"
        elif part.verdict != "accepted" and lane.state in ("done", "not used"):
            lane.state = "not used" if is_unselected(part.code, part.reason) else part.verdict
            lane.reason = part.reason
        for kind, start, end in one.activities:
            continues = due and current is not None and current.since == start
            ended = end or (progress.time if continues else None)
            lane.bars.append(Bar(kind, start, None if ended is None else max(0.0, ended - start)))
    rows = sorted(lanes.values(), key=lambda lane: lane.site)
    if len(rows) > MAX_BY_NAME:
        rows.sort(key=lambda lane: (lane.state in ("done", "not used"), -lane.ended))
    origin = max(started, min((bar.started for lane in rows for bar in lane.bars), default=started))
    seconds = max([0.001, *(lane.ended - origin for lane in rows)])
    length, unit = next((length, name) for least, length, name in UNITS if seconds >= least)
    axis = fit_axis(0.0, seconds / length, num_steps=8)
    ticks = [(round(100 * axis.place(value), 2), label) for value, label in axis.ticks]
    return RoundTimeline(number, rows, origin, axis.high * length, unit, ticks)
