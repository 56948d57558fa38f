"""Studies on raw columns, in each coordinator and mode, and the uses of their models."""

from dataclasses import replace

import foedus
import numpy as np
import pytest
import raw_columns
import tomlkit
import torch
from foedus.algorithms.extras import build_update_layout
from foedus.client_sdk.adaptation.engine import adapt
from foedus.client_sdk.agent.diagnostics.preview import preview
from foedus.client_sdk.agent.diagnostics.task_check import check_task
from foedus.client_sdk.config import TaskEntry
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout
from foedus.client_sdk.rounds.loading import load_tasks
from foedus.client_sdk.tasks.torch_columns import fit_own_scale
from foedus.errors import ConfigError
from foedus.extensions.homomorphic.encoding import count_ciphertexts
from foedus.models.modelfile import ModelFile
from foedus.plan import Plan
from foedus.simulations.task_wrapper import TaskWrapper
from opt_outs import OPEN_POLICY
from plain_runs import plain_keys
from raw_columns import QUICKSTART, check_model, check_scale, draw, make_task, make_tasks
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

PLAIN = plain_keys({"rounds": 4, "training": {"steps": 10, "learning_rate": 0.3}, "evaluation": {"every": 4}})
PRIVATE = QUICKSTART | {"rounds": 6, "evaluation": {"every": 6}}
ROBUST = {"aggregator": {"name": "robust"}}
ASYNCHRONOUS = {"coordinator": "asynchronous"}
GOSSIP = {"coordinator": "gossip"}
SIMULATED = {
    "robust": PLAIN | ROBUST,
    "krum": PLAIN | {"aggregator": {"name": "krum", "f": 1}},
    "scaffold": PLAIN | {"algorithm": "scaffold"},
    "fednova": PLAIN | {"algorithm": "fednova"},
    "compressed": PLAIN | {"compression": {"name": "int8", "download": "int8"}},
    "local buffers": PLAIN | {"aggregator": {"buffers": "local"}},
    "late": PLAIN | {"cohort": {"late": "keep"}},
    "asynchronous": PLAIN | ASYNCHRONOUS,
    "fedasync": PLAIN | ASYNCHRONOUS | {"rounds": 12, "buffer": {"size": 1, "algorithm": "fedasync"}},
    "ring": PLAIN | GOSSIP | {"gossip": {"topology": "ring"}},
    "leader": PLAIN | GOSSIP | {"gossip": {"topology": "leader"}},
    "by hand": PLAIN
    | {"training": PLAIN["training"] | {"batch_size": 512}}
    | {"privacy": {"unit": "example", "target_epsilon": 8.0}},
    "private": QUICKSTART,
}
REAL = {
    "plain": PLAIN,
    "masks": PLAIN | {"protection": "auto"},
    "committee": PLAIN | ROBUST | {"protection": "auto"},
    "masked gossip": PLAIN | GOSSIP | {"protection": "auto"},
    "private masks": PRIVATE | {"aggregator": {"name": "mean"}},
    "private committee": PRIVATE,
    "private asynchronous": PRIVATE | ASYNCHRONOUS,
    "private gossip": PRIVATE | GOSSIP,
}
NEEDING_A_SCALE = {
    "homomorphic": PLAIN | {"protection": "homomorphic"},
    "shared": PRIVATE | {"aggregator": {"name": "mean"}, "privacy": {"target_epsilon": 8.0, "noise": "shared"}},
    "central": PLAIN | {"privacy": {"unit": "site", "noise_multiplier": 0.01}},
    "multiplier": PLAIN | {"privacy": {"unit": "example", "noise_multiplier": 1.0}},
    "cyclic": PLAIN | GOSSIP | {"gossip": {"topology": "cyclic"}},
    "one round": PLAIN | {"rounds": 1},
}


@pytest.fixture(scope="module")
def trained():
    return foedus.simulate(make_tasks(3), **PLAIN).model


def test_three_sites_learn_from_raw_columns(trained):
    check_model(trained)


@pytest.mark.slow
@pytest.mark.parametrize("name", SIMULATED)
def test_simulation_learns(name):
    check_model(foedus.simulate(make_tasks(5), **SIMULATED[name]).model)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", REAL)
def test_federation_learns(name, tmp_path):
    plan = REAL[name]
    policy = OPEN_POLICY | {"max_epsilon": 8.0 if plan["privacy"] else "none", "peers": {"*": "any"}}
    tasks = make_tasks(3 if name == "private committee" else 4)
    with foedus.local_federation(tasks, policy=policy, folder=tmp_path / "homes") as federation:
        with pytest.raises(ConfigError, match="cannot measure the columns"):
            federation.client.review(NEEDING_A_SCALE["one round"], make_task())
        run = federation.client.wait(federation.client.submit(plan, make_task()))
        path = tmp_path / "model.safetensors"
        if "gossip" in name:
            foedus.fetch_site_model(next(tmp_path.glob("homes/**/ward-0")), run.id, path)
        else:
            federation.client.fetch(run, "last", path)
    assert "scale_measured" in [notice.code for notice in run.notices]
    check_model(ModelFile.open(path).read())


@pytest.mark.parametrize("name", NEEDING_A_SCALE)
def test_plan_that_cannot_measure_is_refused(name):
    with pytest.raises(ConfigError, match="cannot measure the columns"):
        foedus.simulate(make_tasks(5), **NEEDING_A_SCALE[name])


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", NEEDING_A_SCALE)
def test_any_later_study_keeps_the_scale(name, trained):
    later = foedus.simulate(make_tasks(5), model=trained, **NEEDING_A_SCALE[name]).model
    np.testing.assert_array_equal(later.scale, trained.scale)
    assert (later.trainable_D != trained.trainable_D).any()


def test_site_can_neither_forge_nor_overwrite_the_scale():
    liar = make_task(2)

    def train(received, job):
        result = liar.train(received, job)
        extras = {name: np.roll(values, 7) * 1e6 for name, values in result.extras.items()}
        return replace(result, extras=extras, model=result.model.with_scale(np.full(12, 1e9, "float32")))

    check_model(foedus.simulate(make_tasks(2) | {"liar": TaskWrapper(liar, train)}, **PLAIN | ROBUST).model)


def test_columns_without_values_pause_the_run():
    empty = TensorDataset(torch.full((20, 6), np.nan), torch.arange(20) % 2)
    history = foedus.simulate(make_tasks(3, train_data=lambda: empty), **PLAIN)
    assert "run_paused_scale_alarm" in [notice.code for notice in history.notices]


def test_every_call_of_a_layer_counts():
    def loss(model, batch):
        model(torch.full_like(batch[0], np.nan))  # a padded first step
        return raw_columns.losses(model, batch).mean()

    check_scale(fit_own_scale(make_task(loss=loss), make_task().initial(0)))


def test_server_expects_as_many_ciphertexts_as_a_site_sends():
    layout = make_task(model=lambda: nn.Sequential(foedus.Standardize(9000), nn.Linear(9000, 1))).layout()
    assert count_ciphertexts(layout) == count_ciphertexts(build_update_layout(None, layout))


class Monitor(nn.Module):
    """Two layers, a time series with its channels first, and buffers that are averaged."""

    def __init__(self):
        super().__init__()
        self.series = nn.Sequential(foedus.Standardize(4, dim=1), nn.Conv1d(4, 4, 2), nn.BatchNorm1d(4))
        self.static = foedus.Standardize(2)
        self.head = nn.Linear(6, 2)

    def forward(self, series):
        return self.head(torch.cat([self.static(input=series[:, 4:, 0]), self.series(series[:, :4]).mean(2)], 1))


@pytest.mark.slow
@pytest.mark.parametrize("plan", [PLAIN, PRIVATE], ids=["plain", "private"])
def test_channels_of_a_time_series_are_measured(plan):
    def load(seed):
        columns, outcomes, _ = map(torch.tensor, draw(1500, seed))
        return DataLoader(TensorDataset(columns.reshape(300, 5, 6).mT, outcomes[::5]), 30, shuffle=True)

    tasks = {f"unit-{i}": make_task(model=Monitor, train_data=lambda i=i: load(i), test_data=list) for i in range(3)}
    model = foedus.simulate(tasks, **plan).model
    check_scale(model)
    centre, scale = model.arrays()["static.foedus_scale"][1]
    assert centre == pytest.approx(5, rel=0.01)
    assert abs(5 - centre) < scale <= 1  # the noise sometimes gives a constant column a small spread


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    ("plan", "layout"), [(PLAIN, {"dp": 2, "shard": True}), (PRIVATE, {"dp": 2}), (PRIVATE, {"tp": 2})]
)
def test_site_on_a_cluster_takes_part(plan, layout, tmp_path):
    entry = TaskEntry(entry=f"{raw_columns.__file__}:make_task", layout=ParallelLayout(**layout))
    cluster = load_tasks({"wards": entry}, tmp_path, ClusterSettings())["wards"].task
    try:
        check_model(foedus.simulate(make_tasks(3) | {"ward-0": cluster}, **plan).model)
    finally:
        cluster.world.close()


@pytest.mark.slow
def test_onnx_model_takes_raw_columns(trained, tmp_path):
    runtime = pytest.importorskip("onnxruntime")
    folder = foedus.export_model(trained, tmp_path / "out", make_task(), onnx=True)
    session = runtime.InferenceSession(next(folder.glob("*.onnx")))
    columns = draw(50, 7)[0]
    (scores,) = session.run(None, {session.get_inputs()[0].name: columns})
    np.testing.assert_allclose(scores, make_task().load_module(trained)(torch.tensor(columns)).detach(), atol=1e-4)


@pytest.mark.slow
def test_adapted_models_take_raw_columns(trained):
    models = adapt(make_task(), trained).models
    assert len(models) == 4
    for model in models.values():
        check_model(model)


@pytest.mark.slow
@pytest.mark.parametrize("keys", [PLAIN, QUICKSTART], ids=["plain", "private"])
def test_task_check_accepts_missing_values(keys):
    task = replace(make_task(), person=False)
    plan = Plan.model_validate({"name": "a", "task": "wards"} | keys)
    findings = check_task(task, plan, task.initial(0), num_sites=4, seconds=1).findings
    assert [one for one in findings if not one.ok or "warning" in one.detail] == []


@pytest.mark.slow
def test_task_check_warns_a_site_that_is_too_small():
    task = make_task(3)
    plan = Plan.model_validate({"name": "a", "task": "wards", "privacy": {"target_epsilon": 0.5}})
    findings = check_task(task, plan, task.initial(0), num_sites=4, seconds=1).findings
    assert any("may hide the scale of the 6 columns" in one.detail for one in findings)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_preview_names_the_histograms(tmp_path):
    entry = f"{raw_columns.__file__}:make_task"
    with foedus.local_federation(entry, sites={"ward": {}}, policy=OPEN_POLICY, folder=tmp_path / "homes"):
        home = next(tmp_path.glob("homes/**/site.toml")).parent
    plans = [None]
    for name in ("masks", "private committee"):
        keys = REAL[name] | {"privacy": REAL[name]["privacy"] or "none"}
        plans.append(tmp_path / f"{name}.toml")
        plans[-1].write_text(tomlkit.dumps({"name": "a", "task": "wards"} | keys))
    for index, plan in enumerate(plans):
        shown = preview(home, "wards", tmp_path / str(index), model=None, plan=plan, num_sites=5)
        assert "histograms of its columns" in shown["holds"]
