"""The server's work grows linearly with the number of sites."""

import asyncio

from loopback import loopback, plan

NUM_SITES = 80


async def test_waiting_run_does_not_examine_all_sites_after_each_connection(tmp_path, monkeypatch):
    monkeypatch.setattr("foedus.server.sessions.ARRIVAL_SECONDS", 3600.0)  # the last site must still start the round
    async with loopback(tmp_path) as local:
        sites, scans, members = [local.site(f"s{n}") for n in range(NUM_SITES)], [], local.fed.registry.members
        monkeypatch.setattr(local.fed.registry, "members", lambda: scans.append(1) or members())
        await local.submit(plan(cohort={"minimum": NUM_SITES}))
        for site in sites:
            await site.connect()
        assignments = await asyncio.gather(*(site.hear("assignment") for site in sites))
    assert {assignment.cohort_size for assignment in assignments} == {NUM_SITES}
    assert 0 < len(scans) < NUM_SITES / 3
