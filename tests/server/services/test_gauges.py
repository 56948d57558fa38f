"""Prometheus gauges about sites reflect the registry and the live sessions, including after a restart."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from foedus import __version__
from foedus.core.clock import ManualClock
from foedus.protos.messages import Hello, Phase, TimedTransfer, Work
from foedus.server.collection import Collection, Collector
from foedus.server.flow_control.links import LinkMonitor
from foedus.server.monitoring.metrics import new_metrics
from foedus.server.services.gauges import metrics_page, observe_sites
from foedus.server.sessions import LiveSession, Sessions
from foedus.server.storage.database import Store
from foedus.server.storage.registry import Registry


@pytest.fixture
def fed(tmp_path: Path) -> Iterator[Any]:
    """As much of a federation as the gauges look at."""
    clock = ManualClock(1_000.0)
    store = Store(tmp_path / "foedus.db")
    registry = Registry(store, clock)
    registry.add("olga", "operator", key_sha256="0", expires=9_000.0)
    for number, name in enumerate(("a", "b", "c")):
        registry.add(name, "site", key_sha256=str(number), expires=2_000.0 + number)
    registry.set_last_seen("b", 700.0)
    registry.invite("d", "site", lifetime_seconds=60.0, approved=False)
    metrics = new_metrics("0")
    collector, links = Collector(clock, metrics.count_straggling), LinkMonitor(clock.monotonic)
    yield SimpleNamespace(
        registry=registry, sessions=Sessions(), metrics=metrics, clock=clock, collector=collector, links=links
    )
    store.close()


def value(fed: Any, name: str, **labels: str) -> float | None:
    return fed.metrics.registry.get_sample_value(name, labels)


async def test_sites_are_counted_by_state_and_operators_are_not(fed: Any) -> None:
    fed.registry.change("site", "c", "suspend")
    await observe_sites(fed)
    counts = {
        s: value(fed, "foedus_sites", state=s) for s in ("invited", "active", "suspended", "revoked", "connected")
    }
    assert counts == {"invited": 1, "active": 2, "suspended": 1, "revoked": 0, "connected": 0}
    assert value(fed, "foedus_certificate_expiry_timestamp_seconds", site="b") == 2_001
    assert value(fed, "foedus_certificate_expiry_timestamp_seconds", site="olga") is None


async def test_last_seen_is_the_sessions_or_else_the_registrys(fed: Any) -> None:
    fed.sessions.open(LiveSession("a", Hello(__version__, (), 0.0), since=900.0, last_seen=950.0))
    await observe_sites(fed)
    assert value(fed, "foedus_site_last_seen_timestamp_seconds", site="a") == 950
    assert value(fed, "foedus_site_last_seen_timestamp_seconds", site="b") == 700
    assert value(fed, "foedus_site_last_seen_timestamp_seconds", site="c") is None
    assert value(fed, "foedus_sites", state="connected") == 1


async def test_a_revoked_site_stays_forgotten(fed: Any) -> None:
    fed.links.record("b", "up", TimedTransfer(10**6, 4.0))
    await observe_sites(fed)
    assert value(fed, "foedus_site_link_bytes_per_second", site="b", direction="up") == 250_000
    fed.registry.change("site", "b", "revoke")
    await observe_sites(fed)
    fed.metrics.count_absent("b")
    await observe_sites(fed)
    assert value(fed, "foedus_sites", state="revoked") == 1
    assert b'site="b"' not in fed.metrics.page()


@pytest.mark.parametrize(
    ("target", "delays_run", "during", "after"),
    [(3, True, [0, 0, 70], [0, 0, 80]), (2, True, [0, 0, 0], [0, 0, 0]), (3, False, [0, 0, 0], [0, 0, 0])],
    ids=["round waits", "round goes on", "asynchronous"],
)
async def test_straggling_counts_from_the_median_response(fed: Any, target, delays_run, during, after) -> None:
    async def scrape() -> list[float | None]:
        await observe_sites(fed)
        return [value(fed, "foedus_site_straggler_seconds_total", site=site) for site in "abc"]

    async def respond(site: str, seconds: float) -> None:
        fed.clock.advance(seconds)
        fed.collector.settle(site, work, accepted=True)
        for _ in range(3):
            await asyncio.sleep(0)

    work, collection = Work("run", 1, Phase.TRAIN), Collection(target, quorum=1, deadline_seconds=600)
    collection.ask("abc", fed.clock.monotonic())
    waiting = asyncio.create_task(fed.collector.collect(work, collection, delays_run=delays_run))
    await asyncio.sleep(0)
    await respond("a", 10)
    await respond("b", 20)
    await respond("b", 70)  # a repeated response
    assert await scrape() == await scrape() == during
    await respond("c", 10)
    await waiting
    fed.clock.advance(1000)
    assert await scrape() == after


async def test_the_page_is_made_on_another_thread_from_the_loops_database(fed: Any) -> None:
    page = await asyncio.to_thread(metrics_page, fed, asyncio.get_running_loop())
    assert b'foedus_sites{state="active"} 3.0' in page
