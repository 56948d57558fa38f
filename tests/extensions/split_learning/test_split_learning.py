"""Split learning with real processes: two sites, a split worker and the server, each of which is killed once."""

import json
import subprocess

import numpy as np
import pytest
from foedus import local_federation, simulate
from foedus.errors import ConfigError
from foedus.models.modelfile import ModelFile
from foedus.simulations.local import FOEDUS
from opt_outs import OPEN_POLICY
from plain_runs import OpenFederation, plain_plan
from safetensors.torch import save_file
from split_task import ENTRY, PLAIN, U_SHAPED, make_task

pytestmark = [pytest.mark.slow, pytest.mark.faults]

PARTS, WORKER = {"a": 0, "b": 1}, "split-worker"
TRAINING = {"epochs": 2, "batch_size": 8, "optimizer": "adam"}


def run_command(*arguments):
    return subprocess.run([*FOEDUS, *map(str, arguments)], capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    folder = tmp_path_factory.mktemp("split")
    with OpenFederation(folder) as federation:
        federation.start_server()
        for site, part in PARTS.items():
            policy = federation.add_site(site, ENTRY, {"part": part, "trap": str(folder / f"{site}.trap")}).policy
            policy.write_text(policy.read_text() + 'split_learning = "activations-and-labels"\n')
            federation.start_site(site)
        options = ("--approved", "--operator", federation.operator, "--roster-key", federation.roster_key, "--json")
        invitation = json.loads(run_command("server", "invite", WORKER, *options))["data"]["invitation"]
        run_command("site", "join", invitation, "--task", ENTRY, "--split-worker", "--home", folder / WORKER)
        federation.start_site(WORKER)
        yield federation


def make_plan(split, **keys):
    return plain_plan(
        name="split", task="split", rounds=2, training=TRAINING, cohort={"minimum": 2}, split=split, **keys
    )


def assert_unsplit_result(federation, run, plan, initial):
    finished = federation.wait(run, seconds=200)
    assert finished.state == "finished", finished.reason
    tasks = {site: make_task(part) for site, part in PARTS.items()}
    expected = simulate(tasks, plan.model_copy(update={"split": None}), model=initial)
    federation.fetch(run, "last", path := federation.folder / "last", overwrite=True)
    actual = ModelFile.open(path).read().arrays()
    for name, values in expected.model.arrays().items():
        np.testing.assert_allclose(actual[name], values, rtol=0, atol=1e-6, err_msg=name)
    assert dict(finished.rounds[-1].evaluation_metrics) == pytest.approx(expected.rounds[-1].metrics)


def test_a_run_from_a_checkpoint_equals_unsplit_training_and_sites_never_receive_the_model(federation):
    plan, task = make_plan(PLAIN), make_task()
    save_file(task.fresh().state_dict(), checkpoint := federation.folder / "checkpoint.safetensors")
    assert_unsplit_result(federation, federation.client.submit(plan, checkpoint).id, plan, task.initial(0))
    assert "task_described" in federation.log(WORKER)
    assert "task_described" not in federation.log("a")
    stored = sum(path.stat().st_size for path in (federation.folder / "a" / "models").rglob("*") if path.is_file())
    assert stored == 4 * (40 + 16) + 8  # the first convolution and BatchNorm
    (statement,) = json.loads(run_command("ledger", "show", "--home", federation.folder / "a", "--json"))["data"]
    assert statement["activations"] == {"activations before 4 and labels, to split-worker through the server": 4}
    (study,) = json.loads(run_command("site", "studies", "--home", federation.folder / "a", "--json"))["data"]
    sent = [(one["kind"], one["recipient"], one["num_bytes"] > 0) for one in study["disclosures"]]
    assert (
        sent
        == [("activations", WORKER, True), ("evaluation activations", WORKER, True), ("metrics", "server", True)] * 2
    )
    assert not study["deviation"]
    assert "FAIL" not in run_command("site", "doctor", "--home", federation.folder / "a")


@pytest.mark.parametrize("victim", ["a", WORKER, "server", "task process"])
def test_a_kill_in_mid_round_changes_nothing(federation, victim):
    plan, initial = make_plan(U_SHAPED, seed=5), make_task().initial(1)
    process, trap = federation.processes.get(victim), federation.folder / "a.trap"
    trap.write_text(f"14 {process.pid if process else 0}")  # the fourth step of the second round
    run = federation.submit(plan, initial)
    if process is not None:
        assert process.wait(200) == -9
        federation.start_server() if victim == "server" else federation.start_site(victim)
    assert_unsplit_result(federation, run, plan, initial)
    assert not trap.exists()


def test_the_operator_learns_why_a_plan_cannot_run(federation):
    run = federation.submit(make_plan({"cut": "layer9"}, max_failed_rounds=0), make_task().initial(0))
    assert "split.cut 'layer9' is not a submodule" in federation.wait(run).reason
    policy = federation.folder / WORKER / "policy.toml"
    allowed = policy.read_text()
    policy.write_text("")
    run = federation.submit(make_plan(PLAIN, max_failed_rounds=0), make_task().initial(0))
    assert "at the split worker 'split-worker': the site's policy does not allow" in federation.wait(run).reason
    policy.write_text(allowed)


@pytest.mark.sample
def test_a_local_federation_starts_a_split_worker():
    tasks, plan = {site: make_task(part) for site, part in PARTS.items()}, make_plan(PLAIN)
    with pytest.raises(ConfigError, match="a process for each site"):
        local_federation(tasks, split_worker=WORKER)
    sites = {site: {"part": part} for site, part in PARTS.items()}
    with local_federation(ENTRY, sites=sites, split_worker=WORKER, policy=OPEN_POLICY) as local:
        run = local.client.wait(local.client.submit(plan, make_task()), timeout=100)
    expected = simulate(tasks, plan.model_copy(update={"split": None}))
    assert run.frame()["loss"].tolist() == pytest.approx([loss for _, loss in expected.curve("loss")], abs=1e-5)
