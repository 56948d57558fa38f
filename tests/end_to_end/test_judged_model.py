"""The researcher and the sites get the model that the verdict judged, and no fetch destroys another model."""

from pathlib import Path

import foedus
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.tasks.personal.received import ReceivedStore
from foedus.errors import ConfigError, NotFound
from opt_outs import OPEN_POLICY, PLAIN
from safetensors.numpy import load_file

pytestmark = pytest.mark.slow

# Each round adds 1 to the weight. The held-out loss is lowest at 3, and higher at 8 than at the start.
TASK = """
import torch
from foedus import TorchTask

def build():
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    return model

def draw(slope, size):
    inputs = torch.tensor([[1.0], [-1.0]]).repeat(size, 1)
    return torch.utils.data.TensorDataset(inputs, slope * inputs)

def loss(model, batch):
    return (model(batch[0]) - batch[1]).abs().mean()

task = TorchTask(
    name="slope", model=build, loss=loss, train_data=lambda: draw(100, 20), test_data=lambda: draw(3, 200)
)
"""
PLAN = PLAIN | {"task": "slope", "training": {"steps": 1, "optimizer": "sgd", "learning_rate": 1.0}}


def read_weight(path):
    return round(load_file(path)["weight"].item(), 3)


def invoke(*words):
    result = CliRunner().invoke(root, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


def test_everybody_gets_the_judged_model_and_keeps_earlier_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("slope.py").write_text(TASK)
    invoke("task", "init", entry := f"{tmp_path}/slope.py:task")
    home = tmp_path / "homes" / "north"
    with foedus.local_federation(entry, sites={"north": {}}, policy=OPEN_POLICY, folder="homes") as federation:
        client, operator = federation.client, ("--operator", federation.operator)
        short, long = (
            client.wait(client.submit(PLAN | {"name": name, "rounds": rounds}, "initial.safetensors"))
            for name, rounds in (("short", 4), ("long", 8))
        )
        assert (short.verdict.round, long.verdict.round) == (4, 3)
        assert short.best_sha256 != short.last_sha256

        for name, best, judged, last in (("short", 3, 4, 4), ("long", 3, 3, 8)):
            for which, flags, weight in (("auto", [], judged), ("last", ["--last"], last), ("best", ["--best"], best)):
                invoke("run", "fetch", name, which, f"{name}-{which}", *operator)
                invoke("site", "model", name, *flags, "--out", f"site-{name}-{which}", "--home", home)
                assert read_weight(f"{name}-{which}") == read_weight(f"site-{name}-{which}") == weight
        assert "copy of the best model" in Path("site-long-auto.md").read_text()

        for fetch in (client.fetch, lambda run, **options: foedus.fetch_site_model(home, run, **options)):
            for _ in range(2):
                assert read_weight(fetch("long").path) == 3
            files = {path: path.read_bytes() for path in Path().glob("*model.safetensors*")}
            with pytest.raises(ConfigError, match="already exists"):
                fetch("short")
            assert {path: path.read_bytes() for path in Path().glob("*model.safetensors*")} == files
            assert read_weight(fetch("short", overwrite=True).path) == 4
            Path("model.safetensors").unlink()

        for _ in range(2):
            invoke("run", "report", "long", *operator)
            invoke("site", "report", "--home", home)
        for command in (
            ("run", "report", "short", *operator),
            ("run", "report", "long", "slope.py", *operator),
            ("site", "report", "slope.py", "--home", home),
        ):
            with pytest.raises(ConfigError, match="already exists"):
                invoke(*command)

        federation.wait(long.id, lambda _: ReceivedStore(SiteHome(home)).prefers_best(long.id))
        assert foedus.evaluate_site_model(home).metrics["loss"].value == pytest.approx(0, abs=1e-4)
        adapted = foedus.adapt_site_model(home, max_trainings=1)
        assert adapted.candidates["federated"].metrics["loss"].value == pytest.approx(0, abs=1e-4)

        for run, loss in ((short, 1), (long, 0)):
            assert client.wait(client.evaluate(run)).metrics["loss"] == pytest.approx(loss, abs=1e-4)

    assert foedus.evaluate_site_model(home, "short").metrics["loss"].value == pytest.approx(1)
    with pytest.raises(NotFound, match="judged an earlier model") as caught:
        foedus.evaluate_site_model(home, long.id)
    assert "--last" in caught.value.hint
    assert foedus.evaluate_site_model(home, long.id, last=True).metrics["loss"].value == pytest.approx(5)
