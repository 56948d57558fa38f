"""A loopback server with real sites for committee runs, and Byzantine sites that speak the protocol by hand."""

from __future__ import annotations

import asyncio
import io
import json
import time
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import replace

import committee_task
import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus import __version__
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.enrolment import join
from foedus.client_sdk.home import SiteHome
from foedus.client_sdk.site import Site
from foedus.core.clock import SystemClock
from foedus.core.configuration import validate
from foedus.models.modelfile import ModelFile
from foedus.plan import Plan
from foedus.privacy.committee.protocol.contribution import contribute
from foedus.privacy.committee.protocol.descriptor import RoundDescriptor
from foedus.privacy.pki.certificates import key_sha256, read_identity
from foedus.privacy.pki.signing_keys import read_signing_key
from foedus.protos.messages import COMMITTEE_VERSION, Hello, Phase, TaskOffer, Work
from foedus.protos.v1 import operations_pb2
from foedus.protos.wire import site_message_to_pb
from foedus.server.api.credentials import OperatorHome
from foedus.server.api.operator import fetch, operations
from foedus.simulations.local import free_port
from load_clock import LoadCompensatedClock
from loopback import CODE, Credentials, RawSite, loopback
from secure_federation import sign_roster


class SkippingClock(LoadCompensatedClock):
    """A clock that a test can move forward, so that default deadlines cost no time."""

    skipped = 0.0

    def monotonic(self):
        return super().monotonic() + self.skipped


def make_plan(rule="trimmed-mean", rounds=1, aggregator=(), **fields):
    """A committee plan with f = 1 and otherwise default settings."""
    values = {"name": "toy", "task": "toy", "rounds": rounds, "protection": "committee", "training": {"steps": 1}}
    return validate(Plan, values | {"aggregator": {"name": rule, "f": 1, **dict(aggregator)}} | fields, "a test")


class Consortium:
    """Sites are named s0, s1 and so on. ``local`` is the current server."""

    def __init__(self, folder):
        self.folder, self.operator, self.clock = folder, Ed25519PrivateKey.generate(), SkippingClock()
        self.homes, self.running, self.server = {}, {}, AsyncExitStack()
        self._listen = f"127.0.0.1:{free_port()}"

    @property
    def fed(self):
        return self.local.fed

    async def start_server(self, **settings):
        server = loopback(self.folder, self.clock, listen=self._listen, **settings)
        self.local = await self.server.enter_async_context(server)

    async def enrol(self, count, *, scales=None, policies=None, arguments=None):
        for index in range(count):
            home = self.homes[f"s{index}"] = SiteHome(self.folder / f"s{index}")
            request = operations_pb2.InviteRequest(name=f"s{index}", role="site", lifetime_seconds=3600, approved=True)
            invitation = self.local.invitation((await self.local.operator().Invite(request)).invitation)
            invitation = replace(invitation, roster_key=self.operator.public_key().public_bytes_raw())
            parameters = {"index": index, "folder": str(self.folder), "scale": (scales or {}).get(index, 1.0)}
            task = TaskEntry(entry=committee_task.ENTRY, parameters=parameters | (arguments or {}).get(index, {}))
            await join(invitation, home, clock=SystemClock(), tasks={"toy": task})
            home.policy.write_text(home.policy.read_text() + (policies or {}).get(index, ""))

    @property
    def submitter(self):
        return OperatorHome(self.local.home.operator)

    def sign(self, candidates=(), *, lists_submitter=False):
        """Sign the roster, with the proposed committee or with the sites of these indices."""
        names, submitters = [f"s{index}" for index in candidates], {}
        if lists_submitter:
            self.submitter.pinned_roster_key.write_text(self.operator.public_key().public_bytes_raw().hex())
            submitters = {read_identity(self.submitter.read_certificate()).name: key_sha256(self.submitter.read_key())}
        sign_roster(self.local, self.operator, members=names[:4], substitutes=names[4:], submitters=submitters)
        self.fed.feed.publish("roster_published")

    async def start(self, indices):
        for name in (names := [f"s{index}" for index in indices]):
            self.running[name] = asyncio.create_task(Site.from_home(self.homes[name].path, isolate=False).serve())
        await self.until(lambda: all(map(self.fed.sessions.get, names)))

    async def stop(self, *indices):
        tasks = [self.running.pop(f"s{index}") for index in indices]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    async def set_up(self, count, candidates=(), *, started=None, **options):
        await self.enrol(count, **options)
        self.sign(candidates)
        await self.start(range(count) if started is None else started)

    async def impersonate(self, index, committee_version=COMMITTEE_VERSION):
        """Connect a hand-written client with the credentials of a site that is not running."""
        home = self.homes[f"s{index}"]
        pems = (path.read_bytes() for path in (home.authority, home.key, home.certificate))
        credentials = Credentials(self.local.address, *pems)
        site = RawContributor(f"s{index}", self.local.open(credentials), credentials)
        site.index, site.signer = index, read_signing_key(home.signing_key.read_bytes(), "a test")
        site.dial()
        hello = Hello(__version__, (TaskOffer("toy", CODE),), time.time(), committee_version=committee_version)
        site.say(site_message_to_pb(hello))
        await site.hear("welcome")
        return site

    async def submit(self, plan, seed=0):
        if not plan.mode.hides_model:
            return await self.local.submit(plan, committee_task.initial_model(seed))
        async with operations(self.submitter) as stub:  # it signs the plan and creates the key
            return await self.local.submit(plan, committee_task.initial_model(seed), stub=stub)

    async def until(self, condition, seconds=90):
        try:
            async with asyncio.timeout(seconds):
                while not condition():
                    await asyncio.sleep(0.02)
        except TimeoutError:
            raise AssertionError([(run.state, run.reason) for run in self.fed.runs.recent(3)]) from None

    async def waits(self, run, text):
        """Wait until the run's reason contains a text, and return the reason."""
        await self.until(lambda: text in self.fed.runs.find(run).reason)
        return self.fed.runs.find(run).reason

    async def finished(self, run):
        """Wait for the run's end, and return its last model."""
        await self.until(lambda: self.fed.runs.find(run).state not in ("queued", "running"))
        shown = await self.local.show(run)
        assert shown.state == "finished", shown.reason
        if not self.fed.runs.find(run).plan.mode.hides_model:
            return self.local.model(shown.last_sha256)
        async with operations(self.submitter) as stub:
            await fetch(stub, run, "last", self.folder / "fetched")
        return ModelFile.open(self.folder / "fetched").read()

    def skip(self, seconds, run, round=1):
        self.clock.skipped += seconds
        self.fed.collector.wake(Work(run, round, Phase.TRAIN))

    def hold(self, index):
        """Make a site's training wait until the returned file is deleted."""
        (path := self.folder / f"hold-{index}").touch()
        return path

    def parts(self, run, round=1):
        return {part.site: part for part in self.fed.participations.in_phase(run, round, Phase.TRAIN)}

    def count_accepted(self, run, stage, round=1):
        """The number of accepted contributions, if the round is in this stage."""
        found = self.fed.committee.find(run, round)
        return (
            len(self.fed.committee.list_contributions(run, round)) if found and found.descriptor.stage is stage else 0
        )

    def events(self, name):
        rows = self.fed.runs.store.query("SELECT fields FROM events WHERE name = ? ORDER BY seq", name)
        return [json.loads(row["fields"]) for row in rows]

    def notices(self, run):
        return {notice.code: notice for notice in self.fed.runs.list_notices(run)}

    def trained(self, run):
        """The rounds in which each site has trained."""
        return [committee_task.list_trained(self.folder, index, run) for index in range(len(self.homes))]


class RawContributor(RawSite):
    """A site that builds genuine contributions for the first round, which a test may then damage."""

    index = signer = None

    async def next_offer(self):
        order = await self.hear("assignment")
        return order, RoundDescriptor.from_bytes(order.committee.round_descriptor)

    def contribute(self, descriptor, allowed=None):
        step = committee_task.compute_step(committee_task.start_values(), self.index, 1)
        values = np.concatenate([step, committee_task.compute_buffers(self.index, 1)]).astype(np.float32)
        out = io.BytesIO()
        made = contribute(descriptor, lambda start, count: values[start : start + count], self.signer, allowed, out)
        return made.header, out.getvalue()

    async def deliver(self, order, header, data):
        masked = header if isinstance(header, bytes) else header.to_bytes()
        return await self.upload(order, data, masked=masked, num_examples=0, num_steps=0)

    async def answer(self, allowed=None):
        """Answer the next assignment as an honest site would."""
        order, descriptor = await self.next_offer()
        assert (await self.deliver(order, *self.contribute(descriptor, allowed))).accepted


@asynccontextmanager
async def consortium(folder):
    made = Consortium(folder)
    await made.start_server()
    try:
        yield made
    finally:
        for path in folder.glob("hold-*"):
            path.unlink()
        await made.stop(*(int(name[1:]) for name in list(made.running)))
        await made.server.aclose()
