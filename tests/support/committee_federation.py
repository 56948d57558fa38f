"""A loopback server with real sites for committee runs, and Byzantine sites that speak the protocol by hand."""

from __future__ import annotations

import io
import json

import committee_task
import numpy as np
from foedus.client_sdk.config import TaskEntry
from foedus.models.modelfile import ModelFile
from foedus.privacy.committee.protocol.contribution import contribute
from foedus.privacy.committee.protocol.descriptor import RoundDescriptor
from foedus.privacy.committee.upload_limits import UploadLimits
from foedus.privacy.pki.certificates import key_sha256, read_identity
from foedus.privacy.pki.signing_keys import read_signing_key
from foedus.protos.messages import Phase, Work
from foedus.server.api.credentials import OperatorHome
from foedus.server.api.download import fetch
from foedus.server.api.operator import operations
from load_clock import LoadCompensatedClock
from loopback import Credentials, RawSite
from plain_runs import plain_plan
from real_sites import LoopbackFederation, stop_sites


class SkippingClock(LoadCompensatedClock):
    """A clock that a test can move forward, so that default deadlines cost no time."""

    skipped = 0.0

    def monotonic(self):
        return super().monotonic() + self.skipped


def make_plan(rule="trimmed-mean", rounds=1, aggregator=(), **fields):
    """A committee plan with f = 1 and without DP."""
    values = {"name": "toy", "task": "toy", "rounds": rounds, "protection": "committee", "training": {"steps": 1}}
    return plain_plan(**values | {"aggregator": {"name": rule, "f": 1, **dict(aggregator)}} | fields)


class Consortium(LoopbackFederation):
    """Sites are named s0, s1 and so on, and methods take their indices."""

    def __init__(self, folder):
        self.homes, self.clock = {}, SkippingClock()
        super().__init__(folder, clock=self.clock)

    async def __aexit__(self, *error):
        for path in self.folder.glob("hold-*"):
            path.unlink()
        await super().__aexit__(*error)

    async def enrol(self, count, *, scales=None, policies=None, arguments=None, **options):
        for index in range(count):
            parameters = {"index": index, "folder": str(self.folder), "scale": (scales or {}).get(index, 1.0)}
            task = TaskEntry(entry=committee_task.ENTRY, parameters=parameters | (arguments or {}).get(index, {}))
            policy = (policies or {}).get(index, "")
            self.homes[f"s{index}"] = await self.add_site(
                f"s{index}", tasks={"toy": task}, policy_tables=policy, **options
            )

    @property
    def submitter(self):
        return OperatorHome(self.local.home.operator)

    def sign(self, candidates=(), *, lists_submitter=False):
        """Sign the roster, with the proposed committee or with the sites of these indices."""
        names, submitters = [f"s{index}" for index in candidates], {}
        if lists_submitter:
            self.submitter.pinned_roster_key.write_text(self.operator.public_key().public_bytes_raw().hex())
            submitters = {read_identity(self.submitter.read_certificate()).name: key_sha256(self.submitter.read_key())}
        super().sign(members=names[:4], substitutes=names[4:], submitters=submitters)
        self.fed.feed.publish("roster_published")

    async def start(self, indices):
        await self.start_sites(self.homes[f"s{index}"] for index in indices)

    async def stop(self, *indices):
        await stop_sites(*(self.running.pop(f"s{index}") for index in indices))

    async def set_up(self, count, candidates=(), *, started=None, **options):
        await self.enrol(count, **options)
        self.sign(candidates)
        await self.start(range(count) if started is None else started)

    async def impersonate(self, index):
        """Connect a hand-written client with the credentials of a site that is not running."""
        home = self.homes[f"s{index}"]
        pems = (path.read_bytes() for path in (home.authority, home.key, home.certificate))
        credentials = Credentials(self.local.address, *pems)
        site = RawContributor(f"s{index}", self.local.open(credentials), credentials)
        site.index, site.signer = index, read_signing_key(home.signing_key.read_bytes(), "a test")
        await site.connect("toy")
        return site

    async def submit(self, plan, seed=0):
        if not plan.mode.hides_model:
            return await self.local.submit(plan, committee_task.initial_model(seed))
        async with operations(self.submitter) as stub:  # it signs the plan and creates the key
            return await self.local.submit(plan, committee_task.initial_model(seed), stub=stub)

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
        made = contribute(
            descriptor, lambda start, count: values[start : start + count], self.signer, allowed, out, UploadLimits()
        )
        return made.header, out.getvalue()

    async def deliver(self, order, header, data):
        masked = header if isinstance(header, bytes) else header.to_bytes()
        return await self.upload(order, data, masked=masked, num_examples=0, num_steps=0)

    async def answer(self, allowed=None):
        """Answer the next assignment as an honest site would."""
        order, descriptor = await self.next_offer()
        assert (await self.deliver(order, *self.contribute(descriptor, allowed))).accepted
