"""Runs of ``compressed_task`` in a ``committee_federation.consortium``."""

from dataclasses import replace

import compressed_task
from compressed_task import make
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.enrolment import join
from foedus.client_sdk.home import SiteHome
from foedus.core.clock import SystemClock
from foedus.core.configuration import validate
from foedus.plan import Plan
from foedus.protos.v1 import operations_pb2


async def set_up(group, count, **task):
    for index in range(count):
        home = group.homes[f"s{index}"] = SiteHome(group.folder / f"s{index}")
        request = operations_pb2.InviteRequest(name=f"s{index}", role="site", lifetime_seconds=3600, approved=True)
        invitation = group.local.invitation((await group.local.operator().Invite(request)).invitation)
        invitation = replace(invitation, roster_key=group.operator.public_key().public_bytes_raw())
        entry = TaskEntry(entry=compressed_task.ENTRY, parameters={"index": index, "gates": str(group.folder), **task})
        await join(invitation, home, clock=SystemClock(), tasks={"toy": entry})
    group.sign()
    await group.start(range(count))


async def submit(group, rounds, sites, model=None, **keys):
    values = {"name": "toy", "task": "toy", "rounds": rounds, "training": {"steps": 1}, "cohort": {"minimum": sites}}
    return await group.local.submit(validate(Plan, values | keys, "a test"), model or make().initial(0))


def hold(group, index, round):
    (path := group.folder / f"hold-{index}-{round}").touch()
    return path


def count_traffic(group, run, site="s0"):
    """Return the bytes that a site uploaded and downloaded, by round."""
    group.fed.activity.flush()
    query = "SELECT round, upload_bytes, download_bytes FROM traffic WHERE run = ? AND site = ?"
    rows = group.fed.runs.store.query(query, run, site)
    return {row[0]: row[1] for row in rows}, {row[0]: row[2] for row in rows}
