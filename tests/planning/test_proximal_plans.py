"""Plans that combine FedProx with automatic DP-SGD settings."""

import pytest
import torch
from foedus import TorchTask
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from foedus.protos.features import find_required_level
from foedus.protos.levels import Level

NAMED = {"algorithm": {"name": "fedprox", "mu": 0.1}}
MODES = {
    "mean": {},
    "robust": {"protection": "auto", "aggregator": {"name": "robust"}},
    "asynchronous": {"coordinator": "asynchronous", "buffer": {"size": 3}, "rounds": 31},
    "gossip": {"coordinator": "gossip", "gossip": {"topology": "full"}, "rounds": 31},
}


def fit(keys, **options):
    layout = TorchTask(name="task", model=lambda: torch.nn.Linear(4, 2), loss=torch.sum, train_data=list).layout()
    plan = Plan.model_validate({"name": "study", "task": "task", "privacy": {"target_epsilon": 8}} | keys)
    return resolve(plan, 4, layout, **options)


def read_warning(spec):
    return " ".join(one.text for one in spec.notices if one.code == "proximal_term")


@pytest.mark.parametrize("mode", MODES)
def test_both_spellings_give_one_plan_with_several_steps(mode):
    spec = fit(MODES[mode] | NAMED)
    stored = spec.plan.model_dump_json()
    assert fit(MODES[mode] | {"training": {"proximal_mu": 0.1}}).plan.model_dump_json() == stored
    assert fit(spec.plan.model_dump()).plan.model_dump_json() == stored
    assert (spec.plan.training.steps, spec.plan.training.proximal_mu) == (4, 0.1)
    assert find_required_level(spec.plan) >= Level.V0_5
    assert not read_warning(spec)


def test_mu_zero_is_fedavg():
    assert fit({"algorithm": {"name": "fedprox", "mu": 0}}).plan.model_dump() == fit({}).plan.model_dump()


@pytest.mark.parametrize(
    ("keys", "options", "text"),
    [
        ({"algorithm": {"name": "fedprox", "mu": -1}}, {}, "greater than or equal to 0"),
        (NAMED | {"training": {"proximal_mu": 0.2}}, {}, "cannot have this"),
        (NAMED, {"without_short_rounds": ["north"]}, "at north cannot scale FedProx"),
    ],
)
def test_refusals(keys, options, text):
    with pytest.raises(ConfigError, match=text):
        fit(keys, **options)


@pytest.mark.parametrize(
    ("training", "text"),
    [({"steps": 1}, "no effect"), ({"epochs": 1}, "no effect"), ({"learning_rate": 10.0}, "overshoots")],
)
def test_warnings(training, text):
    assert text in read_warning(fit(NAMED | {"training": training}))


def test_a_stated_learning_rate_keeps_the_usual_term_at_any_release():
    plan = fit(NAMED | {"training": {"learning_rate": 0.5}}, without_short_rounds=["north"]).plan
    assert (plan.training.proximal_mu, plan.privacy.tunes("proximal_scale")) == (0.1, False)


def test_a_stored_plan_keeps_its_steps_and_its_term():
    stored = fit({"rounds": 31}, without_short_rounds=["north"]).plan.model_dump()
    stored["training"]["proximal_mu"] = 10.0
    spec = fit(stored, running=True)
    assert spec.plan.model_dump() == stored
    assert "can undo training" in read_warning(spec)


def test_a_weak_term_still_runs_with_older_sites():
    spec = fit({"training": {"proximal_mu": 0.001}}, without_short_rounds=["north"])
    assert spec.plan.training.proximal_mu == 0.001
    assert not spec.plan.privacy.tunes("proximal_scale")
    assert "proximal_term" in {notice.code for notice in spec.notices}
    with pytest.raises(ConfigError, match="cannot scale FedProx"):
        fit({"training": {"proximal_mu": 0.1}}, without_short_rounds=["north"])


@pytest.mark.parametrize("keys", [{"training": {"proximal_mu": 10}}, {"algorithm": {"name": "fedprox", "mu": 10}}])
def test_a_strong_term_is_lowered_with_a_warning(keys):
    spec = fit(keys)
    assert spec.plan.model_dump() == fit({"training": {"proximal_mu": 1}}).plan.model_dump()
    assert "uses μ = 1." in read_warning(spec)


def test_an_older_submitter_keeps_the_steps_that_it_has_signed():
    keys = {"rounds": 40, "training": {"proximal_mu": 0.01, "learning_rate": 0.1}}
    assert fit(keys, without_short_rounds=["the submitter"]).plan.training.steps == 1
