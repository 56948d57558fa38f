"""Conversion of the job timelines and the timed download in a heartbeat to and from protobuf."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict

from .assignments import work_from_pb, work_to_pb
from .bounds import MAX_ACTIVITIES, MAX_ACTIVITY_SECONDS, MAX_TIMELINES, MIN_TRANSFER_SECONDS
from .messages import ActivityKind, TimedActivity, TimedTransfer, Timeline
from .v1 import session_pb2

_KINDS = {kind.value: kind for kind in ActivityKind}


def timeline_to_pb(timeline: Timeline) -> session_pb2.Timeline:
    """Encode a timeline."""
    activities = [session_pb2.TimedActivity(**asdict(activity)) for activity in timeline.activities]
    return session_pb2.Timeline(work=work_to_pb(timeline.work), activities=activities)


def timelines_from_pb(messages: Sequence[session_pb2.Timeline]) -> tuple[Timeline, ...]:
    """Decode timelines. Surplus, unknown and impossible activities are dropped, so that they cannot end a session."""
    return tuple(
        Timeline(work_from_pb(message.work), tuple(filter(None, map(_parse, message.activities[:MAX_ACTIVITIES]))))
        for message in messages[:MAX_TIMELINES]
    )


def transfer_to_pb(transfer: TimedTransfer | None) -> session_pb2.TimedTransfer | None:
    """Encode a timed transfer, if there is one."""
    return None if transfer is None else session_pb2.TimedTransfer(**asdict(transfer))


def transfer_from_pb(message: session_pb2.TimedTransfer) -> TimedTransfer | None:
    """Decode a timed transfer, or return None if it is unset or impossible."""
    if not message.num_bytes or not MIN_TRANSFER_SECONDS <= message.seconds <= MAX_ACTIVITY_SECONDS:
        return None
    return TimedTransfer(message.num_bytes, message.seconds)


def _parse(message: session_pb2.TimedActivity) -> TimedActivity | None:
    started, ended = message.started_seconds_ago, message.ended_seconds_ago
    if message.kind not in _KINDS or not 0 <= ended <= started <= MAX_ACTIVITY_SECONDS:
        return None
    return TimedActivity(_KINDS[message.kind], started, ended if message.HasField("ended_seconds_ago") else None)
