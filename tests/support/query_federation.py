"""Federated analytics test federation: real sites with known records on a loopback server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.client_sdk.config import RecordsEntry, format_records_toml
from foedus.client_sdk.storage.home import SiteHome
from foedus.extensions.analytics.query import Query
from foedus.protos.v1 import operations_pb2
from foedus.server.api.messages import QueryDetails
from foedus.server.api.queries import show_query
from loopback import Loopback, loopback
from real_sites import enrolled, make_adder, sign_roster

# While there is a file "hold" beside it, the records are not there yet; half a minute at most, should a test fail.
RECORDS = """
import pathlib, time

def records(ages, sexes, people):
    hold, last = pathlib.Path(__file__).parent / "hold", time.monotonic() + 30
    while hold.exists() and time.monotonic() < last:
        time.sleep(0.01)
    return {"age": ages, "sex": sexes, "patient": people}
"""
POLICY = '\n[analytics]\ncolumns = ["age", "sex"]\n'


def ages_of(place: int) -> list[float]:
    """The records of a site by its number: 20 to 40 whole ages."""
    random = np.random.default_rng(place)
    return [float(age) for age in random.integers(18, 100, random.integers(20, 40))]


def sexes_of(place: int) -> list[str]:
    """As many."""
    random = np.random.default_rng(100 + place)
    return [str(sex) for sex in random.choice(["f", "m", "x"], len(ages_of(place)))]


@dataclass
class QueryTrial:
    """A server, its operator and the homes of its sites."""

    local: Loopback
    operator: Ed25519PrivateKey
    homes: list[SiteHome]

    async def submit(self, query: Query) -> str:
        """Its id."""
        request = operations_pb2.SubmitQueryRequest(query_json=query.model_dump_json())
        return (await self.local.operator().SubmitQuery(request)).id

    async def ended(self, id: str) -> QueryDetails:
        """Once it is answered, or has failed."""
        shown = await show_query(self.local.operator(), id, 60.0)
        assert shown.state in ("answered", "failed")
        return shown

    async def ask(self, query: Query) -> QueryDetails:
        return await self.ended(await self.submit(query))

    async def time_out(self, id: str, sites: set[str], attempt: int = 1) -> None:
        """Wait until only these sites are awaited, then move the server's ``ManualClock`` past the deadline."""
        fed, work = self.local.fed, self.local.fed.queries.find(id).work
        while not ((session := fed.secagg.find(work)) and (session.attempt, session.waiting) == (attempt, sites)):
            await asyncio.sleep(0.01)
        self.local.let_pass(fed.queries.find(id).query.deadline_seconds + 1, work)


@asynccontextmanager
async def query_trial(
    folder: Path,
    num_sites: int = 5,
    *,
    policies: Sequence[str] = (),
    signed: bool = True,
    opt_out: bool = True,
    **settings: Any,
) -> AsyncIterator[QueryTrial]:
    """So many sites, the first with the policies given instead of the usual one."""
    async with loopback(folder, **settings) as local:
        operator, homes = Ed25519PrivateKey.generate(), []
        for place in range(num_sites):
            policy = policies[place] if place < len(policies) else POLICY
            home = await enrolled(
                local, f"site-{place}", operator, source=make_adder(0.0), policy_tables=policy, opt_out=opt_out
            )
            add_records(home, ages_of(place), sexes_of(place))
            homes.append(home)
        if signed:
            sign_roster(local, operator)
        yield QueryTrial(local, operator, homes)


def add_records(home: SiteHome, ages: Sequence[object], sexes: Sequence[object], person: str | bool = False) -> None:
    """Let a site be asked about these. Each ID of the column "patient" has two records."""
    (home.path / "records.py").write_text(RECORDS)
    people = [f"p{number // 2}" for number in range(len(ages))]
    parameters = {"ages": list(ages), "sexes": list(sexes), "people": people}
    with home.config.open("a") as file:
        file.write(format_records_toml(RecordsEntry(entry="records.py:records", parameters=parameters, person=person)))


def asked(*questions: dict[str, Any], **outer: Any) -> Query:
    """A query with no floor, so that a test sees what is counted."""
    return Query.model_validate({"name": "q", "withhold_below": 0, "questions": questions} | outer)
