"""The quickstart's signed plan spends nothing while a site that has approved it cannot take part."""

import asyncio
import re
from contextlib import asynccontextmanager

import foedus
import mode_site
import numpy as np
import pytest
from click.testing import CliRunner
from committee_federation import Consortium
from foedus.cli import root
from foedus.client_sdk.agent.studies.decisions import approve_study
from mode_matrix import QUICKSTART, Cell, enrol, write_shares
from reviewed_sites import find_study, list_charges, list_reserving

pytestmark = pytest.mark.slow

SITES = ["s0", "s1", "s2", "s3"]


@asynccontextmanager
async def hospitals(folder):
    rng = np.random.default_rng(0)
    write_shares(folder, rng.normal(size=(7000, 8)).astype("float32"), rng.integers(10, size=7000), 0)
    async with Consortium(folder) as world:
        await enrol(world, Cell(), 8)
        world.client = await asyncio.to_thread(foedus.connect, world.local.home.operator)
        yield world


async def submit(world, **keys):
    plan = QUICKSTART | {"privacy": {"target_epsilon": 8}} | keys
    return (await asyncio.to_thread(world.client.submit, plan, mode_site.make(8))).id


async def approve(world, run, sites=SITES):
    for home in map(world.homes.get, sites):
        study = await asyncio.to_thread(find_study, home, run)
        await asyncio.to_thread(approve_study, home, run, study.sha256, accept_exposure=bool(study.exposures))


async def follow_advice(world, run, verb):
    reason = await world.waits(run, f"'foedus run {verb} ")
    words = re.search(f"'foedus (run {verb} [^']+)'", reason)[1].split()
    words += ["--operator", str(world.local.home.operator)]
    result = await asyncio.to_thread(CliRunner().invoke, root, words, input="y\n")
    assert not result.exit_code, result.output


async def assert_starts(world, run, sites):
    await world.until(lambda: all(list_charges(world.homes[site], run) for site in sites))
    assert sorted(world.fed.rounds.find(run, 1).available) == sites


@pytest.mark.parametrize("coordinator", ["synchronous", "asynchronous", "gossip"])
async def test_the_wait_survives_restarts_and_ends_with_the_repair(tmp_path, coordinator):
    async with hospitals(tmp_path) as world:
        moved = (tmp_path / "s3-train.npz").rename(tmp_path / "moved")
        run = await submit(world, coordinator=coordinator)
        await approve(world, run)
        await world.waits(run, "waiting for s3 (TaskFailed")
        await world.disconnect("s3")
        await world.server.aclose()
        await world.start_server()
        await world.until(lambda: len(world.fed.available_to(world.fed.runs.find(run))) == 3)
        reason = await world.waits(run, "waiting for s3 (not connected)")
        assert "--remove-site s3" in reason
        await world.start([3])
        await world.waits(run, "waiting for s3 (TaskFailed")
        assert not any(map(list_charges, world.homes.values()))
        [conflict] = find_study(world.homes["s3"], run).conflicts
        assert "FileNotFoundError" in conflict
        assert "s3-train" not in world.fed.runs.find(run).reason
        moved.rename(tmp_path / "s3-train.npz")
        await assert_starts(world, run, SITES)
        assert not find_study(world.homes["s3"], run).conflicts


@pytest.mark.parametrize("coordinator", ["synchronous", "asynchronous", "gossip"])
async def test_the_printed_command_goes_on_without_the_site(tmp_path, coordinator):
    async with hospitals(tmp_path) as world:
        (tmp_path / "s3-train.npz").unlink()
        run = await submit(world, rounds=6, coordinator=coordinator)
        await approve(world, run)
        reason, lines = await world.waits(run, "waiting for s3 (TaskFailed"), []
        while not lines:
            with pytest.raises(TimeoutError):
                await asyncio.to_thread(world.client.wait, run, 1, warn=lines.append)
        assert lines == [f"run {run} is {reason}"]
        await follow_advice(world, run, "amend")
        await assert_starts(world, run, SITES[:3])
        await world.until(lambda: world.fed.rounds.find(run, 2))


async def test_the_earliest_of_three_studies_gets_all_sites(tmp_path):
    async with hospitals(tmp_path) as world:
        runs = [await submit(world) for _ in range(3)]
        first_choices = dict(zip(SITES, [*runs, runs[2]], strict=True))
        for site, run in first_choices.items():
            await approve(world, run, [site])
        await world.until(lambda: all(map(list_reserving, world.homes.values())))
        for run in reversed(runs):
            await approve(world, run, [site for site in SITES if first_choices[site] != run])
        await assert_starts(world, runs[0], SITES)
        assert f"foedus run stop {runs[0]}" not in world.fed.runs.find(runs[1]).reason
        assert {one.use.run for home in world.homes.values() for one in list_charges(home)} == {runs[0]}


async def test_a_study_starts_once_a_partly_approved_one_is_stopped(tmp_path):
    async with hospitals(tmp_path) as world:
        earlier, later = await submit(world), await submit(world)
        await approve(world, earlier, ["s3"])
        await world.until(lambda: list_reserving(world.homes["s3"]))
        await approve(world, later)
        await follow_advice(world, later, "stop")
        await assert_starts(world, later, SITES)
