"""A server with many sites: linear work while they connect, and enough file descriptors."""

import asyncio
import resource
import sys

import pytest
from foedus.simulations.local import LocalFederation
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


@pytest.mark.sample("200-True")
@pytest.mark.parametrize(("hard", "warns"), [(2048, False), (200, True)])
def test_server_raises_its_open_file_limit_or_warns(tmp_path, hard, warns):
    program = f"import resource as r; r.setrlimit(r.RLIMIT_NOFILE, (100, {hard})); from foedus.cli import main; main()"
    with LocalFederation(tmp_path) as federation:
        federation.start_server([sys.executable, "-c", program])
        assert resource.prlimit(federation.processes["server"].pid, resource.RLIMIT_NOFILE) == (hard, hard)
        assert ("open_file_limit_low" in federation.log("server")) == warns
