"""A loopback server on PostgreSQL and S3 that loses its ``state`` folder, while its real sites keep running."""

import shutil

import numpy as np
from foedus.core.clock import SystemClock
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model, ModelFile
from foedus.server.api.download import fetch
from foedus.server.commands.init import initialise
from real_sites import LoopbackFederation
from services import reserve_port

SIZE = 4000
TASK = f"""
import numpy as np
from foedus import ArrayTask

def train(arrays, job):
    return {{"w": arrays["w"] + np.float32(VALUE) * np.linspace(0, 1, {SIZE}, dtype=np.float32)}}, 10

def initial(seed):
    return {{"w": np.zeros({SIZE}, np.float32)}}

toy = ArrayTask(name="toy", initial=initial, train=train, evaluate=lambda _: (10, {{"loss": 1.0}}))
"""


class Deployment(LoopbackFederation):
    def __init__(self, folder, database, storage, **settings):
        super().__init__(folder, listen=f"127.0.0.1:{reserve_port()}", **settings)
        self.homes = []
        names = {"federation": "hearts", "address": self.settings["listen"], "listen": None}
        self.home = initialise(folder / "server", **names, clock=SystemClock(), database=database, storage=storage)

    @property
    def files(self):
        return self.fed.blobs.files

    async def lose_disk(self):
        """Stop the server and delete its ``state`` folder."""
        await self.server.aclose()
        shutil.rmtree(self.home.blobs.parent)

    async def replace_server(self):
        await self.lose_disk()
        await self.start_server()

    async def connect(self, values, policy=""):
        """Enrol and run one site per value. Training adds that multiple of a ramp from 0 to 1."""
        for number, value in enumerate(values):
            source = TASK.replace("VALUE", str(value))
            self.homes.append(await self.add_site(f"site-{number}", source=source, policy_tables=policy))
        self.sign()
        await self.start_sites(self.homes)

    async def submit(self, plan):
        arrays = {"w": np.zeros(SIZE, np.float32)}
        return await self.local.submit(plan, Model.of(infer_layout(arrays), arrays))

    def is_active(self, run):
        return self.fed.runs.find(run).state in ("queued", "running")

    async def finish(self, run):
        await self.until(lambda: not self.is_active(run))
        shown = await self.local.show(run)
        assert shown.state == "finished", shown.reason
        return shown

    async def fetch(self, run, which="last"):
        """Return a run's model as the operator gets it."""
        await fetch(self.local.operator(), run, which, self.folder / "fetched")
        return ModelFile.open(self.folder / "fetched").read()
