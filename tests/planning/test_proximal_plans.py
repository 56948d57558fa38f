"""Plans that combine FedProx with automatic DP-SGD settings."""

import pytest
import torch
from foedus import TorchTask
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.resolver import resolve
from opt_outs import PLAIN

NAMED = {"algorithm": {"name": "fedprox", "mu": 0.1}}
MODES = {
    "mean": {},
    "robust": {"protection": "auto", "aggregator": {"name": "robust"}},
    "asynchronous": {"coordinator": "asynchronous", "buffer": {"size": 3}, "rounds": 31},
    "gossip": {"coordinator": "gossip", "gossip": {"topology": "full"}, "rounds": 31},
}


def fit(keys):
    layout = TorchTask(name="task", model=lambda: torch.nn.Linear(4, 2), loss=torch.sum, train_data=list).layout()
    plan = Plan.model_validate(PLAIN | {"name": "study", "task": "task", "privacy": {"target_epsilon": 8}} | keys)
    return resolve(plan, 4, layout)


def read_warning(spec):
    return " ".join(one.text for one in spec.notices if one.code == "proximal_term")


@pytest.mark.parametrize("mode", MODES)
def test_both_spellings_give_one_plan_with_several_steps(mode):
    spec = fit(MODES[mode] | NAMED)
    stored = spec.plan.model_dump_json()
    assert fit(MODES[mode] | {"training": {"proximal_mu": 0.1}}).plan.model_dump_json() == stored
    assert fit(spec.plan.model_dump()).plan.model_dump_json() == stored
    assert (spec.plan.training.steps, spec.plan.training.proximal_mu) == (4, 0.1)
    assert spec.plan.privacy.tunes("proximal_scale")
    assert not read_warning(spec)


def test_mu_zero_is_fedavg():
    assert fit({"algorithm": {"name": "fedprox", "mu": 0}}).plan.model_dump() == fit({}).plan.model_dump()


@pytest.mark.parametrize(
    ("keys", "text"),
    [
        ({"algorithm": {"name": "fedprox", "mu": -1}}, "greater than or equal to 0"),
        (NAMED | {"training": {"proximal_mu": 0.2}}, "cannot have this"),
    ],
)
def test_refusals(keys, text):
    with pytest.raises(ConfigError, match=text):
        fit(keys)


@pytest.mark.parametrize(
    ("training", "text"),
    [({"steps": 1}, "no effect"), ({"epochs": 1}, "no effect"), ({"learning_rate": 10.0}, "overshoots")],
)
def test_warnings(training, text):
    assert text in read_warning(fit(NAMED | {"training": training}))


def test_a_stated_learning_rate_keeps_the_usual_term():
    plan = fit(NAMED | {"training": {"learning_rate": 0.5}}).plan
    assert (plan.training.proximal_mu, plan.privacy.tunes("proximal_scale")) == (0.1, False)


@pytest.mark.parametrize("keys", [{"training": {"proximal_mu": 10}}, {"algorithm": {"name": "fedprox", "mu": 10}}])
def test_a_strong_term_is_lowered_with_a_warning(keys):
    spec = fit(keys)
    assert spec.plan.model_dump() == fit({"training": {"proximal_mu": 1}}).plan.model_dump()
    assert "uses μ = 1." in read_warning(spec)


def test_a_term_that_is_added_to_a_resolved_plan_is_scaled():
    edited = fit({}).plan.model_dump()
    edited["training"]["proximal_mu"] = 0.1
    assert fit(edited).plan.privacy.tunes("proximal_scale")


def test_a_stated_learning_rate_gets_several_steps_too():
    keys = {"rounds": 40, "training": {"proximal_mu": 0.01, "learning_rate": 0.1}, "evaluation": {"every": 0}}
    assert fit(keys).plan.training.steps == 4
