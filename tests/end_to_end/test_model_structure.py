"""Real sites and a server settle the model's structure before any charge."""

import grpc
import numpy as np
import pytest
import unordered_site
from committee_federation import Consortium
from foedus.algorithms.tuning.run_structure import get_structure
from foedus.client_sdk.config import TaskEntry
from foedus.plan import Plan
from plain_runs import plain_plan

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PLAN = {"name": "toy", "task": "toy", "rounds": 3, "evaluation": {"every": 0}, "privacy": {"target_epsilon": 8.0}}


async def enrol(world, heads, tables=""):
    """Add a site for each declared head."""
    features = np.random.default_rng(0).standard_normal((100, 10), np.float32)
    for part, rows in (("train", features[:80]), ("held", features[80:])):
        np.savez(world.folder / f"all-{part}.npz", features=rows, labels=rows.argmax(1))
    for index, head in enumerate(heads):
        parameters = {"width": 10, "prefix": str(world.folder / "all"), "head": head}
        task = TaskEntry(entry=unordered_site.ENTRY, parameters=parameters)
        world.homes[f"s{index}"] = await world.add_site(f"s{index}", tasks={"toy": task}, policy_tables=tables)
    world.sign()


async def submit(world, **keys):
    return await world.local.submit(plain_plan(**PLAN | keys), unordered_site.make(10).initial(0))


async def wait_for_end(world, run):
    await world.until(lambda: world.fed.runs.find(run).state not in ("queued", "running"), seconds=400)
    return world.fed.runs.find(run)


async def test_majority_settles_the_structure_of_a_run_with_shared_noise(tmp_path):
    async with Consortium(tmp_path) as world:
        await enrol(world, ["spare", "", "", "", ""], "[secure]\nshared_noise = true\n")
        await world.start(range(5))
        run = await submit(world, protection="masks", privacy={"target_epsilon": 8.0, "noise": "shared"})
        ended = await wait_for_end(world, run)
        assert ended.state == "finished", ended.reason
        assert [part.verdict for part in world.parts(run, 3).values()] == ["accepted"] * 5
        assert "structure_differs" in world.notices(run)
        await world.server.aclose()
        await world.start_server()
        assert get_structure(world.fed.runs.find(run).plan.algorithm) == "head=2,first=4,debiased"


async def test_plan_cannot_state_a_structure(tmp_path):
    async with Consortium(tmp_path) as world:
        await enrol(world, ["", ""])
        privacy = Plan.model_validate(PLAN).privacy
        for structure in ("head=2,first=4", ""):
            with pytest.raises(grpc.RpcError, match=r"cannot set algorithm\.structure"):
                await submit(world, privacy=privacy, algorithm={"name": "auto-tune", "structure": structure})
