"""What the operator's client does with a plan that leaves the defences at their defaults."""

import asyncio
from functools import partial

import foedus
import numpy as np
import pytest
import tomlkit
import torch
from click.testing import CliRunner
from foedus.cli import root
from foedus.client_sdk.tasks.torch_task import no_test_data
from foedus.core.configuration import read_toml
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.protos.messages import STUDY_APPROVAL
from foedus.server.api.client import Client
from foedus.server.api.inputs import load_plan
from loopback import TASK, loopback, plan, toy_model, until
from reviewed_sites import make_task
from threaded_federation import load_toy

BARE = {"name": "toy", "task": TASK}


def make_torch_task(**options):
    return foedus.TorchTask(name=TASK, model=lambda: torch.nn.Linear(2, 2), loss=print, train_data=list, **options)


def make_flower_task():
    client = pytest.importorskip("flwr.client").NumPyClient().to_client()
    return foedus.from_flower(lambda context: client, name=TASK, initial=[np.zeros(3)])


@pytest.mark.middle
@pytest.mark.parametrize("method", ["submit", "review"])
@pytest.mark.parametrize("make_task", [load_toy, make_flower_task, lambda: make_torch_task(train_function=print)])
def test_a_task_without_dp_sgd_is_refused_before_any_connection(tmp_path, method, make_task):
    with pytest.raises(ConfigError, match="has DP-SGD") as caught:
        getattr(Client(tmp_path), method)(BARE, make_task())
    assert 'privacy = "none"' in caught.value.hint


@pytest.mark.middle
@pytest.mark.parametrize(
    ("keys", "make_task"),
    [
        ({}, partial(make_torch_task, test_data=list)),
        ({"rounds": 31}, partial(make_torch_task, test_data=list)),
        ({"rounds": 4, "privacy": {"target_epsilon": 8}}, make_torch_task),
        (
            {"rounds": 4, "training": {"steps": 1}, "privacy": {"unit": "example", "noise_multiplier": 2}},
            make_torch_task,
        ),
        ({"privacy": None}, load_toy),
        ({"rounds": 0}, load_toy),
    ],
)
def test_any_other_submission_goes_on_to_connect(tmp_path, keys, make_task):
    with pytest.raises(ConfigError, match="no operator credentials"):
        Client(tmp_path).submit(BARE | keys, make_task())


TABULAR = {"name": "t", "tabular": {"target": "died", "features": ["age"], "model": "logistic"}}
TRIALS = [
    BARE | {"rounds": 4},
    BARE | {"rounds": 30, "privacy": {"delta": 1e-6}},
    BARE | {"rounds": 4, "training": {"steps": 2}, "privacy": {"tune": "none"}},
    BARE | {"evaluation": {"every": 0}},
]


@pytest.mark.middle
@pytest.mark.parametrize("method", ["submit", "review"])
@pytest.mark.parametrize("convert", [dict, Plan.model_validate])
@pytest.mark.parametrize("keys", [*TRIALS, BARE])
def test_a_trial_must_state_its_epsilon(tmp_path, keys, convert, method):
    task = make_torch_task() if keys is BARE else make_torch_task(test_data=list)
    assert load_plan(convert(keys))[0].privacy.target_epsilon == 8  # as in a simulation
    with pytest.raises(ConfigError, match="states no ε") as caught:
        getattr(Client(tmp_path), method)(convert(keys), task)
    assert "target_epsilon" in caught.value.hint


@pytest.mark.middle
@pytest.mark.parametrize("keys", [*TRIALS, TABULAR | {"rounds": 49}])
def test_plan_check_asks_a_trial_for_its_epsilon(tmp_path, keys):
    def check(keys):
        (path := tmp_path / "plan.toml").write_text(tomlkit.dumps(keys))
        return CliRunner().invoke(root, ["plan", "check", str(path), "--sites", "4"])

    refused = check(keys)
    assert (refused.exit_code, "target_epsilon" in refused.output) == (1, True)
    assert check(keys | {"privacy": keys.get("privacy", {}) | {"target_epsilon": 8}}).exit_code == 0


@pytest.mark.slow
def test_the_sites_tell_whether_a_model_file_would_be_evaluated(tmp_path):
    tasks = {"a": make_task(0, 600, test_data=no_test_data), "b": make_task(1, 900, test_data=no_test_data)}
    plan, model = {"name": "p", "task": "risk"}, tasks["a"].initial(0)
    with foedus.local_federation(tasks | {"c": make_task(2, 300)}) as federation:
        with pytest.raises(ConfigError, match="no test data"):
            federation.client.submit(plan | {"cohort": {"sites": ["a", "b"]}}, model)
        with pytest.raises(ConfigError, match="has rounds = 3"):
            federation.client.submit(TABULAR | {"rounds": 3})
        assert not federation.client.runs()
        assert federation.client.submit(plan, model).plan["privacy"]["target_epsilon"] == 8


def test_a_file_a_dictionary_and_an_object_are_the_same_plan(tmp_path):
    (path := tmp_path / "plan.toml").write_text(f'name = "toy"\ntask = "{TASK}"')
    first, *others = (load_plan(source)[0] for source in (path, read_toml(path), Plan(**BARE)))
    assert (first.privacy.target_epsilon, first.leaves_protection_open, first.leaves_rule_open) == (8, True, True)
    assert {other.model_dump_json() for other in others} == {first.model_dump_json()}


@pytest.mark.parametrize(("sites", "expected"), [("ab", ("none", "mean")), ("abcd", ("committee", "agreement"))])
async def test_the_server_fits_the_defaults_of_an_object_to_its_sites(tmp_path, sites, expected):
    async with loopback(tmp_path) as local:
        for name in sites:
            local.site(name)
        run = await asyncio.to_thread(Client(local.home.operator).submit, Plan(**BARE), toy_model())
    assert (run.plan["protection"], run.plan["aggregator"]["name"]) == expected
    assert run.plan["privacy"]["target_epsilon"] == 8


async def test_waiting_says_once_that_the_sites_must_approve(tmp_path, monkeypatch):
    monkeypatch.setattr("foedus.server.api.client.APPROVAL_SECONDS", 0.0)
    async with loopback(tmp_path) as local:
        await local.site("a").connect(features=frozenset({STUDY_APPROVAL}))
        run, lines = await local.submit(plan()), []
        waiting = asyncio.create_task(asyncio.to_thread(Client(local.home.operator).wait, run, warn=lines.append))
        await until(lambda: lines)
        await local.server.runs.stop(run)
        await asyncio.gather(waiting, return_exceptions=True)
    [line] = lines
    assert "waits for approvals" in line
    assert "foedus site studies approve" in line
