"""Measurement of the sites' links."""

import math

import pytest
from foedus.core.clock import ManualClock
from foedus.protos.messages import ActivityKind, Heartbeat, Phase, TimedActivity, TimedTransfer, Timeline, Work
from foedus.protos.wire import site_message_from_pb, site_message_to_pb
from foedus.server.flow_control.links import LinkMonitor

CHUNK = 64 << 10


def upload(links, clock, num_chunks, rate, latency=0.3, stall=0.0):
    """Receive chunks from a link of ``rate`` bytes per second, while the receiver is busy for the first ``stall``."""
    with links.measure_upload("a") as count:
        start = clock.seconds
        for number in range(1, num_chunks + 1):
            clock.seconds = start + max(stall, latency + number * CHUNK / rate)
            count(CHUNK)


@pytest.mark.parametrize("num_chunks", [2, 8, 500])
def test_throughput_does_not_depend_on_latency_or_size(num_chunks):
    links = LinkMonitor((clock := ManualClock(0)).monotonic)
    upload(links, clock, num_chunks, 12.5e6)
    assert links.map_latest() == {("a", "up"): pytest.approx(12.5e6)}


def test_busy_receiver_does_not_overestimate_and_small_transfers_are_ignored():
    links = LinkMonitor((clock := ManualClock(0)).monotonic)
    upload(links, clock, 1, 625e3)
    assert links.map_latest() == {}
    upload(links, clock, 8, 625e3, stall=1.1)
    assert links.list_throughputs("a", "up") == [pytest.approx(625e3)]


def test_interrupted_upload_is_measured():
    links = LinkMonitor((clock := ManualClock(0)).monotonic)

    def interrupt():
        with links.measure_upload("a") as count:
            for _ in range(4):
                clock.advance(1)
                count(CHUNK)
            raise ConnectionError

    with pytest.raises(ConnectionError):
        interrupt()
    assert links.list_throughputs("a", "up") == [CHUNK]


@pytest.mark.parametrize(("seconds", "expected"), [(2.0, [5e5]), (0.0, []), (-1.0, []), (math.nan, []), (math.inf, [])])
def test_heartbeat_reports_download_and_training(seconds, expected):
    links = LinkMonitor(ManualClock().monotonic)
    timeline = Timeline(Work("run", 1, Phase.TRAIN), (TimedActivity(ActivityKind.TRAIN, 9.0, 2.0),))
    sent = Heartbeat(None, 0, (timeline,), TimedTransfer(10**6, seconds))
    links.record_heartbeat("a", site_message_from_pb(site_message_to_pb(sent)))
    assert links.list_throughputs("a", "down") == expected
    assert (links.list_training_seconds("run"), links.list_training_seconds("other")) == ([7.0], [])
