"""An algorithm's extra vectors between a real server and real sites, plain and under secure aggregation."""

from __future__ import annotations

import json

import foedus
import numpy as np
import pytest
import safetensors.numpy
from foedus.algorithms import registry
from foedus.algorithms import validation as algorithm_validation
from foedus.algorithms.interface import Algorithm, Contribution, Extra
from foedus.client_sdk.storage.home import SiteHome
from loopback import plan
from real_sites import serving
from secure_trial import SecureTrial
from threaded_federation import load_toy

pytestmark = pytest.mark.slow

EXAMPLES = [30, 2000, 50_000]
D, BASE_BYTES = 300, 1 << 20
ARRAYS = f"""
import numpy as np
from foedus import ArrayTask
from foedus.models.layout import Role

def initial(seed):
    base = np.ones({BASE_BYTES // 4}, np.float32)
    return dict(w=np.zeros({D}, np.float32), variance=np.ones(2, np.float32), base=base)

def train(arrays, job):
    target = np.random.default_rng(SITE).standard_normal({D})
    for step in range(job.training.steps or 1 + 3 * SITE):
        gradient = job.correct_gradients(arrays, dict(w=arrays["w"] - target))["w"]
        arrays["w"] = arrays["w"] - job.training.learning_rate * gradient
        job.report(step + 1)
    return arrays | dict(variance=np.float32([SITE, 5])), {EXAMPLES}[SITE % 3]

toy = ArrayTask(name="toy", initial=initial, train=train, roles=dict(variance=Role.BUFFER, base=Role.FROZEN))
"""
TORCH = """
import torch
from foedus import TorchTask

x = torch.randn(200, 4, generator=torch.Generator().manual_seed(SITE)) * (1 + SITE / 2)
data = torch.utils.data.TensorDataset(x, x[:, :1] * SITE)
toy = TorchTask(
    name="toy",
    model=lambda: torch.nn.Linear(4, 1),
    loss=lambda model, batch: (model(batch[0]) - batch[1]).square().mean(),
    train_data=lambda: data,
)
"""


class Echo(Algorithm):
    """Uploads the update times ``factor``, and applies the mean of those instead of the mean update."""

    name = "echo"

    factor: float

    def uploads(self, layout):
        return (Extra("scaled", layout.num_trainable, "the scaled update"),)

    def finish(self, site, trained):
        return Contribution(trained, {"scaled": self.factor * (trained.trainable_D - site.received.trainable_D)})

    def update(self, state, round):
        return round.extras["scaled"] / self.factor, state


@pytest.fixture(autouse=True)
def echo(monkeypatch):
    monkeypatch.setitem(registry.BUILT_IN, "echo", Echo)


def make_tasks(source, num_sites=3):
    return {f"s{site}": load_toy(source.replace("SITE", str(site))) for site in range(num_sites)}


def make_plan(algorithm, num_sites=3, **keys):
    keys = {"training": {"epochs": 1, "learning_rate": 0.1}, "evaluation": {"every": 0}, "rounds": 3} | keys
    return plan(algorithm=algorithm, cohort={"minimum": num_sites}, **keys)


async def run(folder, wanted, source=ARRAYS, policy=""):
    """Return the finished or failed run, its last model, and the bytes that the sites downloaded."""
    async with SecureTrial(folder) as trial:
        for site in range(wanted.cohort.minimum):
            code = source.replace("SITE", str(site))
            trial.homes.append(await trial.add_site(f"s{site}", source=code, policy=policy))
        trial.sign()
        async with serving(trial.local, *trial.homes):
            shown = await trial.local.ended(await trial.local.submit(wanted, make_tasks(source)["s0"].initial(0)))
        model = (
            trial.local.model(trial.local.fed.rounds.last(shown.id).model_sha256) if shown.state == "finished" else None
        )
        downloaded = trial.local.fed.metrics.registry.get_sample_value(
            "foedus_update_bytes_total", {"direction": "down"}
        )
        return shown, model, downloaded


@pytest.mark.sample("masks")
@pytest.mark.parametrize("protection", ["none", "masks"])
async def test_scaffold_with_a_frozen_base_matches_the_simulation(tmp_path, protection):
    wanted = make_plan({"name": "scaffold"}, protection=protection)
    shown, model, downloaded = await run(tmp_path, wanted)
    expected = foedus.simulate(make_tasks(ARRAYS), wanted).model
    assert model.layout == expected.layout, shown.reason
    # Under masks, sites add noise of one float32 spacing in each round.
    assert model.trainable_D == pytest.approx(expected.trainable_D, rel=2e-6, abs=1e-6)
    assert model.buffers_B == pytest.approx([np.average(range(3), weights=EXAMPLES), 5])
    assert downloaded < BASE_BYTES / 10
    broadcasts = [safetensors.numpy.load_file(path) for path in SiteHome(tmp_path / "s0").broadcasts.iterdir()]
    assert {tuple(sorted(one)) for one in broadcasts} == {("control", "population", "usual_steps")}, (
        "no other site's name"
    )


@pytest.mark.parametrize("factor", [1e-3, 1e7])
async def test_masked_extras_are_precise_and_not_clipped(tmp_path, factor):
    """The clip norm of 1e-3 would leave nothing of the updates, whose norm is 2 to 9."""
    wanted = make_plan({"name": "echo", "factor": factor}, rounds=1, protection="masks", secure={"clip_norm": 1e-3})
    _, model, _ = await run(tmp_path, wanted)
    expected = foedus.simulate(make_tasks(ARRAYS), rounds=1, training=wanted.training).model
    assert model.trainable_D == pytest.approx(expected.trainable_D, abs=1e-6)


async def test_clipping_by_a_sites_policy_restarts_the_corrections(tmp_path):
    wanted = make_plan({"name": "feddyn"}, 5, protection="masks", training={"steps": 20, "learning_rate": 0.1})
    shown, _, _ = await run(tmp_path, wanted, policy="secure.largest_clip_norm = 10.0\n")
    assert any("clipped its update" in notice.text for notice in shown.notices), shown.reason


async def test_sites_refuse_to_mask_two_sums_even_if_the_server_asks(tmp_path, monkeypatch):
    monkeypatch.setattr(algorithm_validation, "require_maskable", lambda *_: None)
    wanted = make_plan({"name": "scaffold", "normalised": False}, protection="masks", max_failed_rounds=0)
    shown, _, _ = await run(tmp_path, wanted)
    assert shown.state == "failed"
    assert all("can reveal one update" in part.reason for part in shown.rounds[0].participations)


async def test_dp_sgd_under_masks_is_charged_like_fedavg(tmp_path):
    keys = {
        "protection": "masks",
        "training": {"steps": 5, "max_seconds": 600, "learning_rate": 0.05},
        "privacy": {"unit": "example", "clip_norm": 1, "noise_multiplier": 1.5},
    }
    charges = []
    for name in ("fedavg", "scaffold", "feddyn", "fedsplit", "fednova"):
        (folder := tmp_path / name).mkdir()
        shown, _, _ = await run(folder, make_plan({"name": name}, **keys), TORCH)
        assert shown.state == "finished", shown.reason
        assert not any(part.num_examples for round in shown.rounds for part in round.participations)
        lines = (folder / "s0" / "ledger" / "ledger").read_text().splitlines()
        entries = [json.loads(line.partition(" ")[2]) for line in lines]
        charges.append([entry["use"]["events"] for entry in entries if entry["entry"] == "Charge"])
    assert len(charges[0]) == 3
    assert all(one == charges[0] for one in charges)
