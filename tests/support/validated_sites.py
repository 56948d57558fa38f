"""Unequal sites with a linear classifier, for runs that only evaluate and for dry runs."""

import asyncio
import json
from contextlib import asynccontextmanager

import foedus
import numpy as np
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.config import TaskEntry
from foedus.models.modelfile import Model, write_model
from foedus.server.api.client import Client
from real_sites import LoopbackFederation

SIZES = {"anna": 3000, "bert": 700, "cleo": 1500, "dora": 200}
WEIGHTS_D = np.float32([1.5, -1.0, 0.2])
BUDGET = "\n[datasets.site]\nmax_epsilon = 8.0\n"
TRAINED = []  # the sites that have trained in this process
FAILING = set()  # the sites whose evaluation raises


def make_records(site):
    random = np.random.default_rng(SIZES[site])
    x_ND = random.normal(SIZES[site] / 4000, 1, (SIZES[site], 3))
    return x_ND, (x_ND[:, 0] - x_ND[:, 1] + random.normal(0, 1, len(x_ND)) > 0).astype(int)


def score(w_D, site):
    """Return each record's probability, label and log loss."""
    x_ND, y_N = make_records(site)
    p_N = 1 / (1 + np.exp(-x_ND @ w_D))
    return p_N, y_N, -np.log(np.where(y_N, p_N, 1 - p_N))


def task_for(*, site):
    pooled = foedus.PooledMetrics("binary")

    def train(arrays, job):
        TRAINED.append(site)
        return {"w": WEIGHTS_D}, SIZES[site]

    def evaluate(arrays):
        if site in FAILING:
            raise OSError("the archive is offline")
        p_N, y_N, loss_N = score(arrays["w"], site)
        return len(y_N), {"loss": float(loss_N.mean())} | pooled.compute(np.log(p_N / (1 - p_N)), y_N)

    def evaluate_examples(arrays):
        p_N, y_N, loss_N = score(arrays["w"], site)
        return ({"loss": loss, "hit": float((p > 0.5) == y)} for p, y, loss in zip(p_N, y_N, loss_N, strict=True))

    return foedus.ArrayTask(
        name="toy",
        initial=lambda _: {"w": np.zeros(3, np.float32)},
        train=train,
        evaluate=evaluate,
        evaluate_examples=evaluate_examples,
        pooled_metrics=pooled,
    )


class Sites(LoopbackFederation):
    """A federation with the operator's blocking calls, and the file ``model`` with ``WEIGHTS_D``."""

    async def call(self, method, *arguments, **options):
        client = Client(self.folder / "server" / "operator")
        return await asyncio.to_thread(getattr(client, method), *arguments, **options)

    async def finish(self, run):
        await self.local.ended(run.id)
        return await self.call("show", run)

    async def command(self, *arguments):
        words = [*map(str, arguments), "--operator", str(self.folder / "server" / "operator")]
        return await asyncio.to_thread(CliRunner().invoke, root, ["run", *words])

    def list_charges(self, site):
        path = self.homes[site].path / "ledger" / "ledger"
        lines = path.read_text().splitlines() if path.exists() else []
        entries = [json.loads(line.partition(" ")[2]) for line in lines]
        return [entry["use"] for entry in entries if entry["entry"] == "Charge"]


@asynccontextmanager
async def open_sites(folder, policies, *, offline=(), signed=True):
    """Enrol a site for each of ``policies``, which are pairs of text to put before and after the open policy."""
    TRAINED.clear()
    FAILING.clear()
    async with Sites(folder) as sites:
        sites.homes = {}
        for name, (keys, tables) in policies.items():
            tasks = {"toy": TaskEntry(entry="validated_sites:task_for", parameters={"site": name})}
            sites.homes[name] = await sites.add_site(name, tasks=tasks, policy=keys, policy_tables=tables)
        if signed and len(policies) >= 3:
            sites.sign()
        layout = task_for(site="anna").layout()
        sites.model = write_model(folder / "model.safetensors", Model.of(layout, {"w": WEIGHTS_D})).path
        await sites.start_sites([home for name, home in sites.homes.items() if name not in offline])
        yield sites


def give_all(keys="", tables="", names=SIZES):
    return dict.fromkeys(names, (keys, tables))
