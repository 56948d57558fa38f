"""Runs of ``compressed_task`` in a ``committee_federation.Consortium``."""

import compressed_task
from compressed_task import make
from foedus.client_sdk.config import TaskEntry
from plain_runs import plain_plan


async def enrol(group, count, **task):
    for index in range(count):
        entry = TaskEntry(entry=compressed_task.ENTRY, parameters={"index": index, "gates": str(group.folder), **task})
        group.homes[f"s{index}"] = await group.add_site(f"s{index}", tasks={"toy": entry})


async def set_up(group, count, **task):
    await enrol(group, count, **task)
    group.sign()
    await group.start(range(count))


async def submit(group, rounds, sites, model=None, **keys):
    values = {"name": "toy", "task": "toy", "rounds": rounds, "training": {"steps": 1}, "cohort": {"minimum": sites}}
    return await group.local.submit(plain_plan(**values | keys), model or make().initial(0))


def hold(group, index, round):
    (path := group.folder / f"hold-{index}-{round}").touch()
    return path


def count_traffic(group, run, site="s0"):
    """Return the bytes that a site uploaded and downloaded, by round."""
    group.fed.activity.flush()
    query = "SELECT round, upload_bytes, download_bytes FROM traffic WHERE run = ? AND site = ?"
    rows = group.fed.runs.store.query(query, run, site)
    return {row[0]: row[1] for row in rows}, {row[0]: row[2] for row in rows}
