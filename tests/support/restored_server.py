"""A loopback server that is backed up and later replaced by the backup, while its real sites keep running."""

from __future__ import annotations

import asyncio
import json
import shutil
from contextlib import contextmanager

import numpy as np
from foedus.core.clock import SystemClock
from foedus.models.layout import infer_layout
from foedus.models.modelfile import Model
from foedus.server.hosting.backup.restore import restore_backup
from foedus.server.hosting.backup.snapshot import create_backup
from foedus.server.storage.database import Store
from real_sites import LoopbackFederation

# Training adds the site's value. With SEEDED, the step also depends on the round's seed and on the model.
TASK = """
from types import SimpleNamespace
import numpy as np
from foedus import ArrayTask
from foedus.privacy.events import Gaussian

def train(arrays, job):
    with open(__file__ + ".rounds", "a") as file:
        print(job.round, file=file)
    w = arrays["w"]
    return {{"w": w + np.float32(np.random.default_rng(job.seed).normal(size=3) - w / 3 if {seeded} else {value})}}, 10

class Task(ArrayTask):
    def private_terms(self, job):
        return SimpleNamespace(events=(Gaussian(noise_multiplier=4.0),))

    def train_privately(self, received, job):
        return self.train(received, job)

toy = Task(
    name="toy",
    initial=lambda seed: {{"w": np.zeros(3, np.float32)}},
    train=train,
    evaluate=lambda arrays: (10, {{"loss": 1 / (1 + float(arrays["w"][0]) ** 2)}}),
    evaluate_examples=lambda arrays: [{{"loss": 0.5}}] * 10,
)
"""


class RestoreTrial(LoopbackFederation):
    def __init__(self, folder, monkeypatch):
        super().__init__(folder)
        self.archive, self.homes, self._hooks = folder / "backup.tar", [], []
        transaction = Store.transaction

        @contextmanager
        def hooked(store, name):
            with transaction(store, name) as db:
                yield db
            if self._hooks and name.startswith(self._hooks[0][0]):
                self._hooks.pop(0)[1]()

        monkeypatch.setattr(Store, "transaction", hooked)

    async def enrol(self, values, *, seeded=False, policies=(), extra=""):
        """Enrol a site for each value and sign a roster. ``policies`` are for the first sites, ``extra`` for all."""
        for number, value in enumerate(values):
            source, policy = TASK.format(value=value, seeded=seeded), "".join(policies[number : number + 1])
            self.homes.append(await self.add_site(f"site-{number}", source=source, policy=policy, policy_tables=extra))
        self.sign()

    async def connect(self, homes=None):
        await self.start_sites(homes or self.homes)

    def after(self, transaction, action):
        """Call ``action`` after the next transaction whose name starts so, once the earlier hooks have run."""
        self._hooks.append((transaction, action))

    def backup(self):
        self.archive.unlink(missing_ok=True)
        create_backup(self.local.home, self.archive, SystemClock())

    def copy(self):
        shutil.copytree(self.local.home.folder, self.folder / "copy")

    async def submit(self, plan):
        arrays = {"w": np.zeros(3, np.float32)}
        return await self.local.submit(plan, Model.of(infer_layout(arrays), arrays))

    async def run_and_restore(self, plan, backup_after, lose_after=None, *, copy=False):
        """Run a plan, save the home after one transaction, and restore it after another or at the end of the run."""
        self.after(backup_after, self.copy if copy else self.backup)
        run = await self.submit(plan)
        await self.lose(run, lose_after)
        await self.restore()
        return run

    async def lose(self, run, transaction=None):
        if transaction is None:
            shown = await self.ended(run)
            assert shown.state == "finished", shown.reason
        else:
            held, loop = asyncio.Event(), asyncio.get_running_loop()
            sessions, send = self.fed.sessions, self.fed.sessions.send

            def hold():
                loop.call_soon(self.fed.hold, run, "lost")
                held.set()

            def send_then_hold(*args):
                sessions.send = send
                hold()
                return send(*args)

            # A new round is synced before its assignments are sent, and until then no site could report its loss.
            is_opening = transaction.startswith("opening round")
            self.after(transaction, (lambda: setattr(sessions, "send", send_then_hold)) if is_opening else hold)
            await held.wait()
        assert not self._hooks
        await self.server.aclose()

    async def restore(self):
        home = self.local.home
        shutil.rmtree(home.folder)
        if self.archive.exists():
            self.restored = restore_backup(self.archive, home, SystemClock())
        else:
            shutil.copytree(self.folder / "copy", home.folder)
        await self.start_server()

    async def ended(self, run):
        await self.until(lambda: self.fed.runs.find(run).state.terminal)
        return await self.local.show(run)

    async def finished_model(self, run):
        shown = await self.ended(run)
        assert shown.state == "finished", shown.reason
        return self.local.model(shown.last_sha256).trainable_D

    def states(self, run):
        """The first letter of each round's state."""
        return "".join(round.state[0] for round in self.fed.rounds.all(run))

    def notices(self, run):
        return {notice.code: notice.text for notice in self.fed.runs.list_notices(run)}

    def trained(self, home):
        return [int(line) for line in (home.path / "toy.py.rounds").read_text().split()]

    def charges(self, home, purpose):
        entries = [
            json.loads(line.partition(" ")[2]) for line in (home.path / "ledger/ledger").read_text().splitlines()
        ]
        return [entry["use"] for entry in entries if entry["entry"] == "Charge" and entry["use"]["purpose"] == purpose]
