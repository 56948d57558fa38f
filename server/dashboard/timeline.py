"""The layout of a round's timeline: one row per site, with a bar for each activity that the site reported."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field

from ...protos.v1 import operations_pb2 as pb
from ...protos.v1.common_pb2 import PHASE_PREPARE, PHASE_TRAIN
from ...web.axes import fit_axis
from .pages.scores import is_unselected

MAX_BY_NAME = 12  # with more sites, the slowest come first
UNITS = ((2 * 3600.0, 3600.0, "Hours"), (180.0, 60.0, "Minutes"), (0.0, 1.0, "Seconds"))  # from, length, name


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


def lay_out(number: int, work: Sequence[pb.SiteWork], progress: pb.RunProgress, started: float) -> RoundTimeline:
    """Lay out a round that opened at ``started``. No site's report can move the origin before that time."""
    live = {site.site: site for site in progress.sites}
    lanes: dict[str, Lane] = {}
    for one in sorted(work, key=lambda one: one.participation.phase not in (PHASE_TRAIN, PHASE_PREPARE)):
        part, current = one.participation, live.get(one.participation.site)
        lane = lanes.setdefault(part.site, Lane(part.site, "done"))
        due = part.verdict == "asked"
        if due:
            lane.state = current.state if current else "working" if progress.run.state == "running" else "no response"
        elif part.verdict != "accepted" and lane.state in ("done", "not used"):
            lane.state = "not used" if is_unselected(part.code, part.reason) else part.verdict
            lane.reason = part.reason
        for activity in one.activities:
            continues = due and current is not None and current.since_unix_seconds == activity.started_unix_seconds
            ended = activity.ended_unix_seconds or (progress.unix_seconds if continues else None)
            seconds = None if ended is None else max(0.0, ended - activity.started_unix_seconds)
            lane.bars.append(Bar(activity.kind, activity.started_unix_seconds, seconds))
    rows = sorted(lanes.values(), key=lambda lane: lane.site)
    if len(rows) > MAX_BY_NAME:
        rows.sort(key=lambda lane: (lane.state in ("done", "not used"), -lane.ended))
    origin = max(started, min((bar.started for lane in rows for bar in lane.bars), default=started))
    seconds = max([0.001, *(lane.ended - origin for lane in rows)])
    length, unit = next((length, name) for least, length, name in UNITS if seconds >= least)
    axis = fit_axis(0.0, seconds / length, num_steps=8)
    ticks = [(round(100 * axis.place(value), 2), label) for value, label in axis.ticks]
    return RoundTimeline(number, rows, origin, axis.high * length, unit, ticks)
