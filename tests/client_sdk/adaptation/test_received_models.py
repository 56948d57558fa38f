"""Which of a site's files ``adapt`` reads and replaces."""

import errno
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import foedus
import pytest
from foedus.client_sdk.adaptation import engine, recipe
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.tasks.entry import load_task
from foedus.client_sdk.tasks.personal.received import ReceivedStore
from foedus.client_sdk.tasks.personal.store import PersonalRun, PersonalStore
from foedus.errors import ConfigError, NotFound
from foedus.models.modelfile import ModelFile, write_model
from foedus.plan import ExamplePrivacy, LocalTraining
from foedus.protos.messages import Phase, Work

TASK = """
import torch
from foedus import TorchTask

def draw():
    return torch.utils.data.TensorDataset(torch.linspace(0, 1, 40).view(20, 2), torch.ones(20, 1))

def loss(model, batch):
    return (model(batch[0]) - batch[1]).square().mean()

task = TorchTask(name="toy", model=lambda: torch.nn.Linear(2, 1), loss=loss, train_data=draw, test_data=draw)
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(recipe, "MAX_STEPS", 3)
    home, entry = SiteHome(tmp_path / "site"), f"{tmp_path}/line.py:task"
    home.create()
    home.config.write_text(f'name = "a"\nfederation = "f"\nserver = "127.0.0.1:1"\n[tasks.toy]\nentry = "{entry}"\n')
    home.policy.write_text("")
    Path("line.py").write_text(TASK)
    write_model(Path("model"), load_task(entry, {}, tmp_path).initial(0))
    return home


def receive(home, round, phase=Phase.TRAIN, rounds=31, privacy=None, run="r1"):
    assignment = SimpleNamespace(
        work=Work(run, round, phase), rounds=rounds, task="toy", training=LocalTraining(steps=1), privacy=privacy
    )
    ReceivedStore(home).keep(assignment, Path("model"))


@pytest.mark.parametrize("privacy", [None, ExamplePrivacy(noise_multiplier=1.0)])
def test_adaptation_knows_whether_the_run_used_dp_sgd(home, privacy):
    receive(home, 1, privacy=privacy)
    receive(home, 31, Phase.EVALUATE)
    with patch.object(engine, "adapt", wraps=engine.adapt) as adapt:
        foedus.adapt_site_model(home.path)
    assert adapt.call_args.kwargs["dp_sgd"] == (privacy is not None)


@pytest.mark.parametrize(("round", "phase", "rounds"), [(1, Phase.TRAIN, 1), (11, Phase.EVALUATE, 31)])
def test_an_early_model_is_adapted_only_on_request(home, round, phase, rounds):
    receive(home, round, phase, rounds)
    with pytest.raises(NotFound, match=f"of {rounds}") as caught:
        foedus.adapt_site_model(home.path)
    result = foedus.adapt_site_model(home.path, model=caught.value.hint.split()[-1])
    assert f"of {rounds}." in result.notes[1]
    assert f"of {rounds}." in foedus.evaluate_site_model(home.path).notes[1]


def test_a_site_that_only_trains_adapts_the_last_model_that_it_received(home):
    receive(home, 31)
    assert "round 30 of 31" in foedus.adapt_site_model(home.path).notes[1]


def test_evaluation_runs_neither_hide_nor_evict_the_last_training_run(home):
    receive(home, 1, Phase.EVALUATE, rounds=0, run="e0")
    assert foedus.evaluate_site_model(home.path).notes[0] == "The model is from run e0."
    receive(home, 31, Phase.EVALUATE)
    for number in range(1, 8):
        receive(home, 1, Phase.EVALUATE, rounds=0, run=f"e{number}")
    assert foedus.evaluate_site_model(home.path).notes[0] == "The model is from run r1."
    assert foedus.evaluate_site_model(home.path, "e7").notes[0] == "The model is from run e7."
    assert ReceivedStore(home).list_runs() == ["r1", "e3", "e4", "e5", "e6", "e7"]


def test_a_file_that_exists_is_refused_before_adapting(home):
    receive(home, 31)
    Path("empty").touch()
    foedus.adapt_site_model(home.path, path="empty")
    for path in ("model", "line.py", "site", "empty"):
        with patch.object(engine, "adapt") as adapt, pytest.raises(ConfigError, match="already exists"):
            foedus.adapt_site_model(home.path, path=path)
        adapt.assert_not_called()
    foedus.adapt_site_model(home.path, path="empty", overwrite=True)
    assert ModelFile.open(Path("empty")).layout.is_adapted


def test_the_report_says_that_personal_weights_are_missing(home):
    receive(home, 31, Phase.EVALUATE)
    PersonalStore(home).keep("r1", PersonalRun(task="toy", algorithm={"name": "ditto"}), Path("model"))
    assert "--personal" in foedus.evaluate_site_model(home.path).notes[-1]


def test_a_full_disk_does_not_fail_the_job(home, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("os.replace", fail)
    receive(home, 1)
    assert ReceivedStore(home).list_runs() == []
