"""The drift algorithms on real processes, plain and under masks: kill -9, lost state and a restored server."""

from __future__ import annotations

import json
import shutil
import subprocess

import foedus
import numpy as np
import pytest
import quadratic_task
from foedus.models.modelfile import ModelFile
from foedus.plan import Cohort
from plain_runs import plain_plan
from quadratic_task import make_sites, solve

pytestmark = [pytest.mark.faults, pytest.mark.slow]

SIZES = [130, 200, 500, 260]
SITES = list(make_sites(SIZES))
EPOCHS = {"epochs": 1, "learning_rate": 0.05}  # 5 to 16 steps


@pytest.fixture(scope="module")
def sweep(new_sweep):
    return new_sweep()


@pytest.fixture(scope="module")
def shared(sweep):
    trial = sweep.trial
    for index, site in enumerate(SITES):
        options = {"index": index, "size": SIZES[index], "folder": str(trial.toy)}
        trial.fed.add_site(site, f"{quadratic_task.__file__}:make", options)
    trial.fed.sign_roster()
    trial.start(*SITES)
    return trial


def make_plan(name, rounds, protection="none", **keys):
    keys = {"training": EPOCHS, "cohort": Cohort(minimum=4, deadline_seconds=60), "evaluation": {"every": 0}} | keys
    return plain_plan(name="toy", task="toy", rounds=rounds, algorithm={"name": name}, protection=protection, **keys)


def submit(trial, plan):
    return trial.fed.submit(plan, quadratic_task.make().initial(0))


def wait_for_round(trial, run, number):
    trial.until(lambda: len(trial.fed.show(run).rounds) >= number, f"round {number} opens")


def list_restarts(done):
    return [notice.text for notice in done.notices if notice.code == "algorithm_warning"]


@pytest.mark.parametrize("protection", ["none", "masks"])
@pytest.mark.parametrize("name", ["scaffold", "feddyn", "fedsplit", "fednova"])
def test_killed_server_and_site_give_the_simulated_model(sweep, shared, name, protection):
    trial, plan = shared, make_plan(name, 5, protection)
    (gate := trial.toy / "hold-site-1-2").touch()
    run = submit(trial, plan)
    wait_for_round(trial, run, 2)
    if protection == "none":
        trial.until(lambda: trial.verdicts(run, 2)["site-0"] == "accepted", "an update is accepted")
    for process in ("server", "site-0", "site-1"):
        trial.fed.kill(process)
    gate.unlink()
    sweep.kill_at("before round 3: committing round")  # the new state file is already in place
    sweep.start_server()
    trial.start("site-0", "site-1")
    sweep.wait_for_kill()
    trial.fed.start_server()

    assert not list_restarts(trial.finished(run))
    expected, model_D = foedus.simulate(make_sites(SIZES), plan).model, trial.model(run)
    if protection == "none":
        assert model_D.tobytes() == expected.trainable_D.tobytes()
    assert model_D == pytest.approx(expected.trainable_D, abs=1e-5)
    fetched = ModelFile.open(trial.folder / "fetched.safetensors").read()
    assert fetched.layout == expected.layout
    assert fetched.buffers_B == pytest.approx(expected.buffers_B)


@pytest.mark.parametrize(
    "keys",
    [
        {"cohort": Cohort(count=3, minimum=3, deadline_seconds=60)},
        {"aggregator": {"weighting": "uniform", "buffers": "local"}},
    ],
    ids=["sampled", "uniform-local-buffers"],
)
def test_masked_scaffold_reaches_the_optimum(shared, keys):
    run = submit(shared, make_plan("scaffold", 45, "masks", **keys))
    assert not list_restarts(shared.finished(run, 200))
    assert shared.model(run) == pytest.approx(solve([1] * 4 if "aggregator" in keys else SIZES), abs=2e-3)
    if "aggregator" in keys:
        assert ModelFile.open(shared.folder / "fetched.safetensors").read().buffers_B.tolist() == [-1, -1]


def test_lost_site_state_restarts_the_corrections_under_masks(shared):
    (gate := shared.toy / "hold-site-2-4").touch()
    run = submit(shared, make_plan("scaffold", 35, "masks"))
    wait_for_round(shared, run, 4)
    shared.fed.kill("site-2")
    shutil.rmtree(shared.folder / "site-2" / "state")
    gate.unlink()
    shared.start("site-2")
    (restart,) = list_restarts(shared.finished(run, 200))
    assert "lost its state" in restart
    assert shared.model(run) == pytest.approx(solve(SIZES), abs=2e-3)


def test_pause_backup_and_restore(shared):
    def run_command(*words):
        command = [*shared.command, "server", *map(str, words), "--json"]
        assert json.loads(subprocess.run(command, capture_output=True).stdout)["status"] == "ok"

    home, saved = shared.folder / "server", shared.folder / "saved"
    gates = [shared.toy / f"hold-site-0-{number}" for number in (3, 8)]
    for gate in gates:
        gate.touch()
    blobs_before = {path.name for path in (home / "state").rglob("?" * 64)}
    run = submit(shared, make_plan("scaffold", 45))
    wait_for_round(shared, run, 3)
    shared.change(run, "pause")
    shared.change(run, "resume")
    run_command("backup", saved, home)
    gates[0].unlink()
    wait_for_round(shared, run, 8)
    shared.fed.kill("server")
    shutil.rmtree(home)
    run_command("restore", saved, home)
    shared.fed.start_server()
    gates[1].unlink()
    assert list_restarts(shared.finished(run, 200))
    assert shared.model(run) == pytest.approx(solve(SIZES), abs=2e-3)
    # The initial model, the last model and the last state remain.
    assert len({path.name for path in (home / "state").rglob("?" * 64)} - blobs_before) <= 3


def test_time_budget_with_fednova_under_masks(shared):
    """Whatever steps fit, the first update is (Σ p τ) · Σ p Δ / τ; with so small a rate, Δ / τ is −η ∇F(0)."""
    run = submit(shared, make_plan("fednova", 1, "masks", training={"max_seconds": 0.05, "learning_rate": 1e-7}))
    shared.finished(run)
    direction_D = sum(size * h @ b for size, (h, b) in zip(SIZES, map(quadratic_task.draw_site, range(4)), strict=True))
    model_D = shared.model(run)
    steps = np.linalg.norm(model_D) / np.linalg.norm(1e-7 * direction_D / sum(SIZES))
    assert model_D == pytest.approx(steps * 1e-7 * direction_D / sum(SIZES), rel=0.05)
