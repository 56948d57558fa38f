"""Committee jobs for real sites on a loopback server, built by hand instead of by a run."""

from __future__ import annotations

import os
from contextlib import asynccontextmanager
from io import BytesIO

import numpy as np
from foedus.models.layout import infer_layout
from foedus.plan import AggregatorPlan
from foedus.privacy.committee.member.locks import StageLocks
from foedus.privacy.committee.protocol.contribution import contribute
from foedus.privacy.committee.protocol.descriptor import RoundDescriptor, Stage
from foedus.privacy.committee.protocol.job import CommitteeJob
from foedus.privacy.committee.protocol.output import combine_update
from foedus.privacy.committee.protocol.ranges import encode_ranges_record
from foedus.privacy.committee.upload_limits import UploadLimits
from foedus.privacy.peers.records import SERVER_NAME, PeerRecord
from foedus.server.protection.committee.jobs import run_job
from real_sites import LoopbackFederation, make_adder

EXPONENT = -3  # updates lie within ±2^-3
STEP = 2.0 ** (EXPONENT - 15)


class Committee(LoopbackFederation):
    """Running sites, whose names are the keys of ``homes``, and their latest uploads."""

    def __init__(self, folder, **settings):
        super().__init__(folder, **settings)
        self.homes, self.uploads = {}, {}

    async def start(self, *names):
        await self.start_sites(self.homes[name] for name in names)

    async def stop(self, *names):
        await self.disconnect(*names)
        while any(self.fed.sessions.get(name) for name in names):
            await self.fed.sessions.wait_for_change()

    def make_job(self, num_values=1000, round=1):
        """A trimmed mean with f = 1 of one new upload per site, for the first four candidates."""
        fed, committee = self.fed, self.fed.rosters.latest_committee()
        records = tuple(
            fed.identity.record
            if name == SERVER_NAME
            else PeerRecord.from_bytes(fed.sessions.find_committee_record(name))
            for name in committee.names
        )
        self.layout = infer_layout({"w": np.zeros(num_values, np.float32)})
        descriptor = RoundDescriptor(
            federation=fed.config.federation,
            run="run",
            round=round,
            stage=Stage.UPDATE,
            model_digest=bytes(32),
            layout_digest=bytes.fromhex(self.layout.digest),
            training_digest=bytes(32),
            roster_digest=committee.digest,
            trainable_sizes=(num_values,),
            buffer_sizes=(),
            aggregator=AggregatorPlan(name="trimmed-mean", f=1),
            min_updates=len(self.homes),
            candidates=records,
            exponents=(EXPONENT,),
        )
        rng, headers = np.random.default_rng(round), []
        self.updates_ND = rng.uniform(-0.1, 0.1, (len(self.homes), num_values)).astype(np.float32)
        for home, update_D in zip(self.homes.values(), self.updates_ND, strict=True):
            path = self.local.folder / f"upload-{len(self.uploads)}"
            with path.open("wb") as out:
                header = contribute(
                    descriptor, lambda i, n, x=update_D: x[i : i + n], home.signer(), None, out, UploadLimits()
                ).header
            self.uploads[header.sha256.hex()] = path
            headers.append(header)
        job = CommitteeJob(
            descriptor=descriptor,
            roster=fed.rosters.latest(),
            committee=committee,
            members=(0, 1, 2, 3),
            nonce=os.urandom(16),
            headers=tuple(headers),
        )
        # The members accept only the ranges that they have stored from the first stage.
        ranges = encode_ranges_record(descriptor, descriptor.exponents, job.roster.by_id)
        for home in (fed.identity.home, *self.homes.values()):
            StageLocks(home.committee_locks).lock("run", round, job.ranges_slot, ranges)
        return job

    async def run(self, job, **options):
        return await run_job(self.fed, job, self.uploads, self.local.folder / "outputs", **options)

    def check(self, job, outcome):
        """Assert that the job's result is NumPy's trimmed mean, within the rounding of the uploads."""
        assert (outcome.absent, sorted(outcome.outputs)) == ({}, [0, 1, 2, 3]), outcome
        out = BytesIO()
        combine_update(job, outcome.reports, lambda position: outcome.outputs[position].open("rb"), self.layout, out)
        expected_D = np.sort(self.updates_ND, axis=0)[1:-1].mean(axis=0)
        np.testing.assert_allclose(np.frombuffer(out.getvalue(), np.float32), expected_D, rtol=0, atol=STEP)

    def count(self, metric, direction):
        return self.fed.metrics.registry.get_sample_value(f"foedus_{metric}_bytes_total", {"direction": direction})


@asynccontextmanager
async def committee(folder, names="abcd", peers=None, **settings):
    """Connected sites, the first six of which are candidates. ``peers`` holds the ``[peers]`` tables of some."""
    configs = {name: f"\n[peers]\n{table}\n" for name, table in (peers or {}).items()}
    async with Committee(folder, **settings) as group:
        for name in names:
            group.homes[name] = await group.add_site(name, source=make_adder(1.0), config=configs.get(name, ""))
        group.sign()
        await group.start(*names)
        yield group
