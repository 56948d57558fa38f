"""One task and one plan in a simulation and in a local federation, inside a running event loop."""

import signal

import foedus
import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.models.modelfile import ModelFile
from foedus.plan import Plan
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from opt_outs import OPEN_POLICY, PLAIN, PLAIN_TOML

SOURCE = """
import numpy as np
import foedus

def make_task(target):
    def train(arrays, job):
        return {"w": (arrays["w"] + target) / 2}, 10, {}

    def evaluate(arrays):
        return 10, {"loss": float(np.abs(arrays["w"] - target).mean())}

    return foedus.ArrayTask(
        name="mean", initial=lambda seed: {"w": np.full(3, seed, np.float32)}, train=train, evaluate=evaluate
    )
"""
SITES = {"a": {"target": 1.0}, "b": {"target": 2.0}, "c": {"target": 6.0}}
PLAN = PLAIN | {"rounds": 2, "seed": 1, "protection": "masks", "training": {"epochs": 1}, "cohort": {"minimum": 3}}
EXPECTED = [2.5] * 3  # from 1, twice halfway to the mean target 3


@pytest.fixture
def tasks():
    namespace = {}
    exec(SOURCE, namespace)  # noqa: S102
    return {site: namespace["make_task"](**parameters) for site, parameters in SITES.items()}


@pytest.mark.parametrize("form", ["dictionary", "object", "file"])
def test_simulate_takes_a_plan_and_passed_arguments_override_it(tasks, tmp_path, form):
    keys = PLAIN | {"name": "mean", "task": "mean", "rounds": 2, "seed": 1, "training": {"epochs": 1}}
    (tmp_path / "plan.toml").write_text(PLAIN_TOML + "rounds = 2\nseed = 1\n[training]\nepochs = 1\n")
    plan = {"dictionary": keys, "object": Plan.model_validate(keys), "file": tmp_path / "plan.toml"}[form]
    assert foedus.simulate(tasks, plan).model.arrays()["w"].tolist() == EXPECTED
    assert len(foedus.simulate(tasks, plan=plan, rounds=10).rounds) == 10
    assert foedus.simulate(tasks, plan, seed=0, aggregator="median").model.arrays()["w"].tolist() == [1.5] * 3


async def test_simulation_in_virtual_time_runs_inside_a_loop(tasks):
    history = foedus.simulate(tasks, PLAN, fleet=INSTANT_FLEET)
    assert history.model.arrays()["w"].tolist() == EXPECTED
    assert "secagg_not_simulated" in [notice.code for notice in history.notices]


def test_simulation_refuses_masks_for_two_sites(tasks):
    with pytest.raises(ConfigError, match="sites"):
        foedus.simulate({"a": tasks["a"], "b": tasks["b"]}, PLAN, cohort={"minimum": 2})


@pytest.mark.slow
@pytest.mark.parametrize("processes", [False, True])
async def test_local_federation_gives_the_simulated_model_and_leaves_nothing(tasks, tmp_path, monkeypatch, processes):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mean_task.py").write_text(SOURCE)
    arguments = {"task": "mean_task.py:make_task", "sites": SITES} if processes else {"task": tasks}
    with foedus.local_federation(**arguments, policy={"max_epsilon": "none"}) as federation:
        run = federation.client.wait(federation.client.submit(PLAN, tasks["a"]))
        model = federation.client.fetch(run)
    np.testing.assert_allclose(ModelFile.open(model.path).read().arrays()["w"], EXPECTED, atol=1e-3)
    assert list(run.frame().num_sites) == [3, 3]
    assert run.site_frame().query("phase == 'train'").num_examples.isna().all()  # hidden, not zero
    assert not federation.folder.exists()
    assert [process.poll() for process in federation.processes.values()] == [0] * (4 if processes else 1)


@pytest.mark.slow
@pytest.mark.no_fork  # a forked server would not inherit the signal mask
def test_ctrl_c_does_not_stop_the_server_of_a_local_federation(tasks):
    with foedus.local_federation(tasks, policy=OPEN_POLICY) as federation:
        federation.processes["server"].send_signal(signal.SIGINT)
        assert federation.client.wait(federation.client.submit(PLAN, tasks["a"])).round == 2
        assert "drain_began" not in federation.log("server")


def test_invalid_arguments_are_refused_before_anything_starts(tasks, tmp_path):
    (tmp_path / "notes.txt").write_text("mine")
    with pytest.raises(ConfigError, match="not an empty folder"):
        foedus.local_federation(tasks, folder=tmp_path)
    with pytest.raises(ConfigError, match="keyword arguments"):
        foedus.local_federation("mean_task.py:make_task", sites=3)
    with pytest.raises(ConfigError, match="cannot be split"):
        foedus.local_federation(tasks["a"], sites=3)
