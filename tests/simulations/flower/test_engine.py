"""The Flower and foedus simulation engines produce bitwise identical models for the same scenario case."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import numpy as np
import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

import foedus
import ordinary_settings
from foedus.errors import ConfigError, RoundFailed
from foedus.plan import AggregatorPlan, Plan
from foedus.planning.resolver import resolve
from foedus.simulations.scenarios.flower_engine import run_in_flower
from foedus.simulations.scenarios.settings import Case
from foedus.simulations.scenarios.sites import build_sites
from foedus.simulations.simulation import run
from opt_outs import PLAIN
from tiny_task import make_task

PLAN = PLAIN | {
    "name": "same",
    "task": "same",
    "rounds": 3,
    "seed": 5,
    "cohort": {"count": 5},
    "training": {"steps": 4, "learning_rate": 0.1},
    "aggregator": {"name": "multi-krum", "f": 1},
    "server_optimizer": {"name": "fedadam"},
}
DIGITS = {
    "task": "foedus.simulations.datasets.classifier:classifier",
    "parameters": {"source": "digits", "hidden": [16]},
    "partition": {"kind": "dirichlet", "sites": 7, "alpha": 0.5},
}
# In numpy, since each of Ray's processes would import torch anew.
DEVICES = {"task": "foedus.simulations.datasets.synthetic:devices", "parameters": {"count": 7}}


@pytest.mark.parity
@pytest.mark.parametrize(("data", "on_ray"), [(DIGITS, False), (DEVICES, True)])
def test_engines_agree(data: dict[str, Any], on_ray: bool) -> None:
    attack = {"name": "ipm", "sites": 1, "parameters": {"epsilon": 0.5}}
    case = Case.model_validate({**data, "attack": attack, "plan": PLAN})
    ours = run(case.plan, build_sites(case).tasks)
    theirs = run_in_flower(case, on_ray=on_ray)
    assert np.array_equal(theirs.model.trainable_D, ours.model.trainable_D)
    assert theirs.rounds == tuple(replace(one, num_bytes=0, upload_bytes=0) for one in ours.rounds)  # not counted


@pytest.mark.parity
def test_engine_runs_a_committee_plan_as_the_plain_rule() -> None:
    plain, protected = (Case.model_validate({**DEVICES, "plan": PLAN | {"protection": p}}) for p in ("none", "auto"))
    sites = build_sites(plain).tasks
    theirs = run_in_flower(protected, on_ray=False)
    assert np.array_equal(theirs.model.trainable_D, run(plain.plan, sites).model.trainable_D)


def test_engine_turns_telemetry_off(monkeypatch) -> None:
    from flwr.supercore import telemetry

    requests = []
    monkeypatch.setattr("urllib.request.urlopen", lambda request, **_: requests.append(request))
    monkeypatch.delenv("FLWR_TELEMETRY_ENABLED", raising=False)
    monkeypatch.setattr(telemetry, "FLWR_TELEMETRY_ENABLED", "1")  # as after an import without the variable
    run_in_flower(Case.model_validate({**DEVICES, "plan": PLAN}), on_ray=False)
    assert telemetry.event(telemetry.EventType.PING).result() == "disabled"
    assert requests == []


BATCHNORM = """
import foedus, torch
task = foedus.TorchTask(
    name="norm",
    model=lambda: torch.nn.BatchNorm1d(1),
    loss=lambda model, batch: model(batch[0]).sum(),
    train_data=lambda: torch.utils.data.TensorDataset(torch.ones(50, 1), torch.zeros(50).long()),
)
def make():
    return task
"""


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"aggregator": {"buffers": "local"}}, "aggregator.buffers"),
        ({"aggregator": {}, "protection": "masks", "secure": {"clip_norm": 0.01}}, "secure aggregation"),
    ],
)
def test_engine_refuses_settings_that_it_would_ignore(tmp_path, changes, cause):
    (tmp_path / "norm.py").write_text(BATCHNORM)
    data = {"task": f"{tmp_path}/norm.py:make", "partition": {"kind": "iid", "sites": 5}}
    with pytest.raises(ConfigError, match=cause):
        run_in_flower(Case.model_validate({**data, "plan": PLAN | changes}), on_ray=False)


def make_sweep_case(values):
    partition = {"kind": "iid", "sites": ordinary_settings.NUM_SITES}
    return Case.model_validate({"task": "tiny_task:make_task", "partition": partition, "plan": values})


def resolve_or_refuse(values):
    try:
        spec = resolve(Plan.model_validate(values), ordinary_settings.NUM_SITES, make_task().layout())
        spec.require_round()
    except ConfigError as error:
        return None, error
    return spec, None


def list_warnings(notices):
    return [notice for notice in notices if notice.level == "warning"]


PLANS = ordinary_settings.list_plans()
# The settings that the engine supports, alone and with each other.
SUPPORTED = {"auto", "median", "trimmed-mean", "multi-krum", "clip-norm", "local-buffers", "dp-sgd", "sampling"}
SUPPORTED |= {"late", "fedprox", "fedadam", "masked-metrics", "private-metrics"}


@pytest.mark.parametrize("name", PLANS)
def test_engine_gives_the_resolvers_verdict_warnings_and_privacy_statement(name):
    values = PLANS[name]
    case = make_sweep_case(values)
    spec, expected = resolve_or_refuse(values)
    if expected is not None:
        with pytest.raises(ConfigError) as refusal:
            run_in_flower(case, on_ray=False)
        assert (str(refusal.value), refusal.value.rules) == (str(expected), expected.rules)
        return
    if not SUPPORTED.issuperset(name.split("+")) or name == "auto+clip-norm":  # there, the sites would clip
        with pytest.raises(ConfigError) as refusal:
            run_in_flower(case, on_ray=False)
        assert {rule.partition("/")[0] for rule in refusal.value.rules} == {"flower"}
        return
    history = run_in_flower(case, on_ray=False)
    assert (history.spec.plan, history.spec.privacy) == (spec.plan, spec.privacy)
    assert history.privacy == run(case.plan, build_sites(case).tasks).privacy
    assert ("training records: ε = " in history.privacy) == ("dp-sgd" in name)
    if "private-metrics" not in name:  # their noise can drop a metric, with a warning
        assert list_warnings(history.notices) == list_warnings(spec.notices)
        assert np.isfinite(history.rounds[0].metrics["loss"])


def test_engine_uses_only_the_plans_sites_and_clips_by_secure_clip_norm():
    keys = {"cohort": {"exclude": ["site-1", "site-4"]}, "secure": {"clip_norm": 1e-3}}
    case = make_sweep_case(ordinary_settings.BASE | keys)
    tasks, history = build_sites(case).tasks, run_in_flower(case, on_ray=False)
    others = {site: task for site, task in tasks.items() if site not in ("site-1", "site-4")}
    expected = foedus.simulate(others, ordinary_settings.BASE, aggregator=AggregatorPlan(clip_norm=1e-3))
    assert np.array_equal(history.model.trainable_D, expected.model.trainable_D)
    assert 0 < np.linalg.norm(history.model.trainable_D - make_task().initial(0).trainable_D) < 1.001e-3


def test_engine_fails_if_a_site_does(monkeypatch):
    def fail(*_):
        raise OSError("no data")

    monkeypatch.setattr(foedus.TorchTask, "train", fail)
    with pytest.raises(RoundFailed, match="has failed in round 1"):
        run_in_flower(make_sweep_case(ordinary_settings.BASE), on_ray=False)
