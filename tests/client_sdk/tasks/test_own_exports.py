"""Each form of a model that foedus writes is accepted by each function and command that takes a model."""

from dataclasses import replace
from pathlib import Path

import foedus
import numpy as np
import pytest
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.tasks.entry import load_task
from foedus.client_sdk.tasks.interchange.description import describe_task
from foedus.errors import ConfigError
from foedus.models.interchange.assembly import assemble_model
from foedus.models.interchange.checkpoint import open_checkpoint
from foedus.models.interchange.matching import match_checkpoint
from foedus.models.modelfile import ModelFile, write_model

SOURCE = """
import foedus
import torch
from torch import nn

def make(lora):
    def build():
        model = nn.Sequential(nn.Linear(4, 6), nn.ReLU(), nn.Linear(6, 2))
        if not lora:
            return model
        import peft

        return peft.get_peft_model(model, peft.LoraConfig(r=2, target_modules=["0"], modules_to_save=["2"]))

    x = torch.randn(80, 4, generator=torch.Generator().manual_seed(0))
    rows = list(zip(x, (x[:, 0] > 0).long()))
    return foedus.TorchTask(
        name="toy",
        model=build,
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        train_data=lambda: rows[:60],
        test_data=lambda: rows[60:],
    )
"""
FORMS = [
    "fetched.safetensors",
    "export",
    "export/model.safetensors",
    "adapted.safetensors",
    "adapted",
    "adapted/model.safetensors",
    *(pytest.param(form, marks=pytest.mark.middle) for form in ("lora", "lora/adapter_model.safetensors")),
]


class Case:
    def __init__(self, folder, form):
        self.is_lora, self.is_adapted = form.startswith("lora"), form.startswith("adapted")
        (folder / "toy.py").write_text(SOURCE)
        self.entry, self.home, self.path = f"{folder}/toy.py:make", SiteHome(folder / "site"), folder / form
        self.options = ["--with", f"lora={str(self.is_lora).lower()}"]
        self.home.create()
        self.home.policy.write_text("")
        self.home.config.write_text(
            f'name = "a"\nfederation = "f"\nserver = "127.0.0.1:1"\n[tasks.toy]\nentry = "{self.entry}"\n'
            f"parameters = {{{self.options[1]}}}\n"
        )
        self.task = load_task(self.entry, {"lora": self.is_lora}, folder)
        initial = self.task.initial(0)
        self.model = replace(initial, trainable_D=initial.trainable_D + np.float32(0.1)).with_adapted(self.is_adapted)
        self.file = write_model(folder / f"{'adapted' if self.is_adapted else 'fetched'}.safetensors", self.model).path
        foedus.export_model(self.file, folder / Path(Path(form).parts[0]).stem, self.task)

    def assert_same(self, model):
        np.testing.assert_array_equal(model.trainable_D, self.model.trainable_D)
        assert model.layout.is_adapted == self.is_adapted

    def run(self, *words):
        result = CliRunner().invoke(root, list(map(str, words)))
        assert result.exit_code == 0, result.output


@pytest.fixture(scope="module", params=FORMS)
def case(request, tmp_path_factory):
    return Case(tmp_path_factory.mktemp("exports"), request.param)


def test_export(case, tmp_path):
    case.run("task", "export", case.entry, case.path, tmp_path / "again", *case.options)
    case.assert_same(foedus.import_model(tmp_path / "again", case.task))


def test_initial_model(case, tmp_path):
    case.run("task", "init", case.entry, tmp_path / "initial", "--model", case.path, *case.options)
    case.assert_same(ModelFile.open(tmp_path / "initial").read())


def test_conversion_for_a_submission_without_the_tasks_code(case):
    schema = describe_task(case.task)
    if case.is_lora:  # an adapter does not contain its base
        with pytest.raises(ConfigError, match="only the task's code can supply"):
            assemble_model(schema, match_checkpoint(schema, open_checkpoint(case.path)), seed=0)
        return
    model = assemble_model(schema, match_checkpoint(schema, open_checkpoint(case.path)), seed=0)
    np.testing.assert_array_equal(model.trainable_D, case.model.trainable_D)


def test_simulation(case):
    first, second = (
        foedus.simulate({"a": case.task}, rounds=1, training={"steps": 1}, model=one) for one in (case.path, case.file)
    )
    np.testing.assert_array_equal(first.model.trainable_D, second.model.trainable_D)


def test_evaluation(case):
    found = foedus.evaluate_site_model(case.home.path, model=case.path).metrics["loss"].value
    assert found == pytest.approx(case.task.evaluate(case.model).metrics["loss"])


def test_adaptation(case, tmp_path):
    arguments = {"path": tmp_path / "own", "model": case.path, "max_trainings": 1}
    if case.is_adapted:
        with pytest.raises(ConfigError, match="already adapted"):
            foedus.adapt_site_model(case.home.path, **arguments)
        return
    found = foedus.adapt_site_model(case.home.path, **arguments).candidates["federated"].metrics["loss"].value
    assert found == pytest.approx(case.task.evaluate(case.model).metrics["loss"])


@pytest.mark.parametrize("name", ["", "model.safetensors"])
def test_an_export_keeps_the_runs_class_names(tmp_path, name):
    task = Case(tmp_path, "export").task
    folder = foedus.export_model(task.initial(0).with_labels(("well", "ill")), tmp_path / "named", task)
    assert foedus.import_model(folder / name, task).layout.labels == ("well", "ill")
