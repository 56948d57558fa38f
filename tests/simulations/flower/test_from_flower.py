"""``foedus.from_flower``: Flower clients as tasks, compared with Flower's own FedAvg."""

from __future__ import annotations

import os
import sys
import threading
import types

import numpy as np
import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

import foedus
import torch
from flwr.app import ArrayRecord, ConfigRecord, Context, Error, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.client.mod import secaggplus_mod
from flwr.clientapp import ClientApp
from flwr.serverapp.strategy import FedAvg
from foedus.client_sdk.tasks.entry import load_task
from foedus.errors import ConfigError, LayoutMismatch
from foedus.models.layout import Role, names
from foedus.plan import LocalTraining
from foedus.simulations.flower.grid import InProcessGrid
from foedus.simulations.virtual.fleet import INSTANT_FLEET
from torch import nn

SIZES = (40, 130, 600)
JOB = foedus.TrainingJob(run="run", round=1, site="north", training=LocalTraining(epochs=1), seed=0)


def build_model():
    return nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Linear(6, 1))


def load_data(part):
    x = torch.randn(SIZES[part], 4, generator=torch.Generator().manual_seed(part)) * 20 + 50 * part
    return x, (x[:, :1] - x[:, 1:2]) / 20


def fit(model, part, rate):
    (x, y), optimizer = load_data(part), torch.optim.SGD(model.parameters(), rate)
    for _ in range(3):
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model.train()(x), y)
        loss.backward()
        optimizer.step()
    return loss.item(), len(x)


def measure(model, part):
    x, y = load_data(part)
    return nn.functional.mse_loss(model.eval()(x), y).item(), len(x)


def reply(message, arrays=None, count=10, **metrics):
    records = {"metrics": MetricRecord(metrics | {"num-examples": count})}
    return Message(RecordDict(records | ({} if arrays is None else {"model": ArrayRecord(arrays)})), reply_to=message)


def make_app(train, evaluate=None, **keys):
    app = ClientApp(**keys)
    app.train()(train)
    if evaluate:
        app.evaluate()(evaluate)
    return app


def echo(message, context):
    return reply(message, message.content["arrays"].to_numpy_ndarrays())


def wrap(train, evaluate=None, **keys):
    return foedus.from_flower(make_app(train, evaluate), initial=[np.zeros(3)], **keys)


def train_once(task):
    return task.train(task.initial(0), JOB)


def train_torch(message, context):
    model = build_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    config = message.content["config"]
    loss, count = fit(model, context.node_config["partition-id"], config["lr"] / config["server-round"])
    return reply(message, model.state_dict(), count, train_loss=loss)


def evaluate_torch(message, context):
    model = build_model()
    model.load_state_dict(message.content["arrays"].to_torch_state_dict())
    loss, count = measure(model, context.node_config["partition-id"])
    return reply(message, count=count, eval_loss=loss)


class TorchClient(NumPyClient):
    def __init__(self, context):
        self.model, self.part = build_model(), context.node_config["partition-id"]

    def get_parameters(self, config):
        return [tensor.numpy() for tensor in self.model.state_dict().values()]

    def load(self, parameters):
        self.model.load_state_dict(dict(zip(self.model.state_dict(), map(torch.tensor, parameters), strict=True)))

    def fit(self, parameters, config):
        self.load(parameters)
        loss, count = fit(self.model, self.part, config["lr"] / config["server-round"])
        return self.get_parameters({}), count, {"train_loss": loss, "device": "cpu"}

    def evaluate(self, parameters, config):
        self.load(parameters)
        return *measure(self.model, self.part), {}


def client_fn(context: Context):
    return TorchClient(context).to_client()


def for_cid(cid: str):
    return client_fn(types.SimpleNamespace(node_config={"partition-id": int(cid)}))


FORMS = {
    "message-api": lambda **keys: foedus.from_flower(
        make_app(train_torch, evaluate_torch), initial=build_model, **keys
    ),
    "client-app": lambda **keys: foedus.from_flower(ClientApp(client_fn), **keys),
    "client-fn": lambda **keys: foedus.from_flower(client_fn, initial=build_model, **keys),
    "cid": lambda **keys: foedus.from_flower(for_cid, **keys),
    "class": lambda **keys: foedus.from_flower(TorchClient, **keys),
}


def run_flower(seed):
    torch.manual_seed(seed)
    initial = ArrayRecord(build_model().state_dict())
    grid = InProcessGrid(make_app(train_torch, evaluate_torch), len(SIZES))
    return FedAvg().start(grid, initial, num_rounds=3, train_config=ConfigRecord({"lr": 0.05}))


def assert_same_model(history, expected):
    arrays = history.model.arrays()
    for position, (name, array) in enumerate(expected.arrays.items()):
        np.testing.assert_allclose(arrays.get(name, arrays.get(str(position))), array.numpy(), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("form", FORMS)
def test_every_form_of_client_matches_flowers_fedavg(form):
    history = foedus.simulate(
        FORMS[form](config={"lr": 0.05}), sites=len(SIZES), rounds=3, training={"epochs": 1}, seed=4
    )
    expected = run_flower(4)
    assert_same_model(history, expected)
    loss = expected.evaluate_metrics_clientapp[3]["eval_loss"]
    assert history.rounds[-1].metrics["loss"] == pytest.approx(loss, rel=1e-4)


def test_client_objects_match_flowers_fedavg_and_start_each_run_afresh():
    torch.manual_seed(4)
    clients = [TorchClient(types.SimpleNamespace(node_config={"partition-id": part})) for part in range(len(SIZES))]
    tasks = {f"site-{i}": foedus.from_flower(one, config={"lr": 0.05}) for i, one in enumerate(clients)}
    for _ in range(2):
        assert_same_model(foedus.simulate(tasks, rounds=3, training={"epochs": 1}), run_flower(4))
    with pytest.raises(ConfigError, match="one Flower client object"):
        foedus.simulate(tasks["site-0"], sites=3)


@pytest.mark.parametrize(
    ("initial", "buffers"),
    [
        (build_model, ("1.running_mean", "1.running_var")),
        (build_model(), ("1.running_mean", "1.running_var")),
        (ArrayRecord(build_model().state_dict()), ("1.running_mean", "1.running_var")),
        (None, ("4", "5")),
    ],
)
def test_batch_norm_statistics_are_buffers(initial, buffers):
    layout = foedus.from_flower(client_fn, initial=initial).layout()
    assert (names(layout.of(Role.BUFFER)), layout.num_counters) == (buffers, 1)


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET])
def test_state_lasts_for_one_run_and_reaches_evaluation(fleet):
    def train(message, context):
        rounds = context.state.get("seen", {"rounds": []})["rounds"]
        context.state["seen"] = ConfigRecord({"rounds": [*rounds, message.content["config"]["server-round"]]})
        context.state["own"] = ArrayRecord([np.array([context.node_id, context.run_id])])
        return echo(message, context)

    def evaluate(message, context):
        assert context.state["own"].to_numpy_ndarrays()[0].tolist() == [context.node_id, context.run_id]
        return reply(message, loss=sum(context.state["seen"]["rounds"]), at=message.content["config"]["server-round"])

    task = wrap(train, evaluate)
    for _ in range(2):
        history = foedus.simulate(task, sites=2, rounds=3, training={"epochs": 1}, fleet=fleet)
        assert [(one.metrics["at"], one.metrics["loss"]) for one in history.rounds] == [(1, 1), (2, 3), (3, 6)]


def test_client_without_state_runs_under_gossip():
    task = wrap(lambda message, _: reply(message, [message.content["arrays"]["0"].numpy() + 1]))
    history = foedus.simulate(
        task, sites=3, rounds=2, training={"epochs": 1}, coordinator="gossip", gossip={"topology": "ring"}
    )
    np.testing.assert_allclose(history.model.trainable_D, 2, rtol=1e-6)


def test_lifespan_and_mods_run_around_each_message():
    calls = []

    def mod(message, context, call_next):
        calls.append(message.metadata.message_type)
        return call_next(message, context)

    app = make_app(echo, mods=[mod])

    @app.lifespan()
    def lifespan(context):
        calls.append("enter")
        yield
        calls.append("exit")

    train_once(foedus.from_flower(app, initial=[np.zeros(3)]))
    assert calls == ["enter", "train", "exit"]


def test_site_loads_an_app_with_its_pyproject_node_config_and_plan_parameters(tmp_path):
    (tmp_path / "project" / "shop").mkdir(parents=True)
    (tmp_path / "project" / "pyproject.toml").write_text(
        "[tool.flwr.app.config]\nlocal-epochs = 2\nbatch-size = 16\nmodel.width = 8\n"
    )
    (tmp_path / "project" / "shop" / "__init__.py").touch()
    (tmp_path / "project" / "shop" / "client_app.py").write_text(
        "from flwr.app import *\n"
        "from flwr.clientapp import ClientApp\n"
        "app = ClientApp()\n"
        "@app.train()\n"
        "def train(message, context):\n"
        "    seen = {**context.run_config, **context.node_config, 'lr': message.content['config']['lr']}\n"
        "    records = {'arrays': message.content['arrays'], 'metrics': MetricRecord({**seen, 'num-examples': 1})}\n"
        "    return Message(RecordDict(records), reply_to=message)\n"
    )
    (tmp_path / "project" / "task.py").write_text(
        "import foedus, numpy\n"
        "from shop.client_app import app\n"
        "task = foedus.from_flower(app, initial=[numpy.zeros(2)], config={'lr': 0.1})\n"
    )
    task = load_task("project/task.py:task", {"partition-id": 3}, tmp_path)
    training = LocalTraining(epochs=1, parameters={"batch-size": 64, "lr": 0.5})
    job = foedus.TrainingJob(run="run", round=1, site="north", training=training, seed=0)
    expected = {"local-epochs": 2, "batch-size": 64, "model.width": 8, "partition-id": 3, "lr": 0.5}
    assert task.train(task.initial(0), job).metrics == expected | {"num-server-rounds": 1}


@pytest.mark.parametrize(
    ("read", "fix"),
    [
        (lambda message, _: message.content["config"]["lr"], 'config={"lr"'),
        (lambda _, context: context.node_config["partition-id"], "--with partition-id="),
        (lambda _, context: context.run_config["local-epochs"], "project="),
    ],
)
def test_missing_setting_is_named_with_its_fix(read, fix):
    with pytest.raises(ConfigError, match="is not set") as caught:
        train_once(wrap(read))
    assert fix in str(caught.value)  # the operator does not receive hints


def test_errors_that_may_quote_data_are_not_foedus_errors():
    patient = "Ada Lovelace"
    with pytest.raises(KeyError):
        train_once(wrap(lambda _, context: context.run_config[patient]))
    with pytest.raises(RuntimeError, match=patient):
        train_once(wrap(lambda message, _: Message(Error(0, patient), reply_to=message)))


def test_noise_that_a_client_draws_does_not_follow_from_the_jobs_seed():
    task = wrap(lambda message, _: reply(message, [np.array([np.random.rand(), torch.rand(()).item(), 0])]))
    first, second = (train_once(task).model.trainable_D[:2] for _ in range(2))
    assert (first != second).all()


@pytest.mark.parametrize(
    ("keys", "cause"),
    [
        ({"privacy": {"unit": "example", "clip_norm": 1.0, "target_epsilon": 3.0}}, "a Flower client cannot use it"),
        ({"algorithm": {"name": "fedprox"}}, "corrects gradients.*proximal_mu"),
        ({"algorithm": {"name": "fednova"}}, "number of optimizer steps"),
    ],
)
def test_plans_that_need_the_training_loop_are_refused(keys, cause):
    with pytest.raises(ConfigError, match=cause):
        foedus.simulate(wrap(echo), sites=3, rounds=1, training={"epochs": 1}, **keys)


@pytest.mark.parametrize(
    ("build", "error", "cause"),
    [
        (lambda: foedus.from_flower(make_app(echo)), ConfigError, "initial model is unknown"),
        (lambda: foedus.from_flower(NumPyClient), ConfigError, "initial model is unknown"),
        (lambda: foedus.from_flower(NumPyClient, initial=[np.zeros(1)]), ConfigError, "no fit"),
        (lambda: foedus.from_flower(ClientApp()), ConfigError, "no default train"),
        (lambda: foedus.from_flower("client_app:app"), ConfigError, "expected a ClientApp"),
        (lambda: foedus.from_flower(lambda net, loader: None), ConfigError, "net, loader"),
        (lambda: foedus.from_flower(ClientApp(client_fn, [secaggplus_mod])), ConfigError, "secaggplus_mod"),
        (lambda: wrap(echo, weighted_by_key="rows"), ConfigError, "'rows'"),
        (lambda: wrap(echo, project="nowhere"), ConfigError, "nowhere"),
        (lambda: wrap(lambda message, _: reply(message, [np.zeros(3)] * 2)), LayoutMismatch, "2 arrays"),
        (lambda: wrap(lambda message, _: reply(message, [np.zeros(4)])), LayoutMismatch, "shape"),
        (
            lambda: foedus.from_flower(
                make_app(lambda message, _: reply(message, [np.ones(1), np.ones(1) / 2])), initial=[[0.0], [0]]
            ),
            LayoutMismatch,
            "fractions",
        ),
    ],
)
def test_unusable_clients_are_refused(build, error, cause):
    with pytest.raises(error, match=cause):
        train_once(build())


def test_ignored_training_settings_are_logged(caplog):
    foedus.simulate(wrap(echo), sites=1, rounds=2)
    assert "ignores" not in caplog.text
    foedus.simulate(wrap(echo), sites=1, rounds=2, training={"epochs": 5, "learning_rate": 0.3})
    assert caplog.text.count("ignores the plan's training.epochs, training.learning_rate") == 1


def test_computing_client_reports_progress():
    reported = threading.Event()

    def train(message, context):
        while not reported.is_set():
            sum(range(1000))
        return echo(message, context)

    task = wrap(train)
    job = foedus.TrainingJob(
        run="run", round=1, site="north", training=JOB.training, seed=0, report=lambda _: reported.set()
    )
    assert task.train(task.initial(0), job).num_steps == 1


def test_telemetry_of_flower_and_its_datasets_is_off(monkeypatch):
    from flwr.supercore import telemetry

    datasets = types.ModuleType("flwr_datasets.common.telemetry")
    monkeypatch.setitem(sys.modules, datasets.__name__, datasets)
    monkeypatch.setenv("FLWR_TELEMETRY_ENABLED", "0")  # so that the variable is restored
    monkeypatch.delenv("FLWR_TELEMETRY_ENABLED")
    for module in (telemetry, datasets):
        monkeypatch.setattr(module, "FLWR_TELEMETRY_ENABLED", "1", raising=False)
    wrap(echo)
    assert telemetry.FLWR_TELEMETRY_ENABLED == datasets.FLWR_TELEMETRY_ENABLED == "0"
    assert os.environ["FLWR_TELEMETRY_ENABLED"] == "0"


@pytest.mark.parametrize("fleet", [None, INSTANT_FLEET])
def test_plans_rounds_replace_the_apps(fleet):
    seen = set()

    def train(message, context):
        seen.add(("train", context.run_config["num-server-rounds"], message.content["config"]["total_rounds"]))
        return echo(message, context)

    def evaluate(message, context):
        seen.add(("evaluate", context.run_config["num-server-rounds"], context.run_config["warmup-rounds"]))
        return reply(message, loss=1.0)

    own = {"run_config": {"num-server-rounds": 2, "warmup-rounds": 1}, "config": {"total_rounds": 2}}
    task = foedus.from_flower(make_app(train, evaluate), initial=[np.zeros(2)], **own)
    foedus.simulate({"a": task}, rounds=4, training={"epochs": 1}, fleet=fleet)
    assert seen == {("train", 4, 4), ("evaluate", 4, 1)}


@pytest.mark.parametrize("adapter", [False, True])
def test_export_of_a_transformers_model_loads_with_from_pretrained(tmp_path, adapter):
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    from safetensors.torch import load_file

    config = transformers.GPT2Config(vocab_size=8, n_embd=8, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0)

    def build():
        model = transformers.GPT2LMHeadModel(config)  # with tied weights
        if adapter:
            lora = peft.LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True, init_lora_weights=False)
            return peft.get_peft_model(model, lora)
        return model

    task = foedus.from_flower(make_app(echo), initial=build)
    folder = foedus.export_model(task.initial(7), tmp_path / "result", task)
    if adapter:
        loaded = peft.PeftModel.from_pretrained(
            transformers.AutoModelForCausalLM.from_pretrained(folder / "base"), folder
        )
    else:
        loaded = transformers.AutoModelForCausalLM.from_pretrained(folder)
    expected, tokens = build().eval(), torch.tensor([[1, 2, 3]])
    expected.load_state_dict(load_file(folder / "model.safetensors"))
    assert all(np.array_equal(values, expected.state_dict()[name]) for name, values in task.initial(7).arrays().items())
    torch.testing.assert_close(loaded(tokens).logits, expected(tokens).logits)
