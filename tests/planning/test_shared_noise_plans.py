"""Plans with ``privacy.noise = "shared"``."""

import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, Plan
from foedus.planning.resolver import resolve
from opt_outs import PLAIN
from plan_keys import with_keys

BASE = PLAIN | {
    "name": "shared",
    "task": "shared",
    "rounds": 30,
    "protection": "auto",
    "training": {"steps": 1},
    "privacy": {"unit": "example", "noise": "shared", "target_epsilon": 2.0},
}
UNSUPPORTED = {
    "coordinator": ({"coordinator": "asynchronous", "buffer.size": 5}, 'coordinator = "synchronous"'),
    "rule": ({"aggregator.name": "median"}, "remove [aggregator]"),
    "protection": ({"protection": None}, 'protection = "masks"'),
    "steps": ({"training.steps": None, "training.epochs": 1}, "training.steps = 1"),
    "optimizer": ({"training.optimizer": "adamw"}, "fedadam"),
    "momentum": ({"training.momentum": 0.8}, '"fedavgm", momentum = 0.8'),
    "schedule": ({"training.warmup_steps": 3}, 'schedule_span = "run"'),
    "proximal-term": ({"training.proximal_mu": 0.1}, "remove training.proximal_mu"),
    "time-limit": ({"training.max_seconds": 5.0}, "remove training.max_seconds"),
    "adaptive-clipping": ({"privacy.clipping": "adaptive"}, 'clipping = "flat"'),
    "gradient-bound": ({"training.max_gradient_norm": 1.0}, "remove training.max_gradient_norm"),
    "update-bound": ({"aggregator.clip_norm": 1.0}, "aggregator.clip_norm"),
    "site-level-noise": ({"secure.noise": "skellam", "secure.noise_multiplier": 1.0}, "remove secure.noise"),
    "weighting": ({"aggregator.weighting": "uniform"}, "remove aggregator.weighting"),
    "algorithm": ({"algorithm.name": "fedper"}, "remove [algorithm]"),
    "compression": ({"compression.name": "random-k"}, "remove compression.name"),
}


def resolve_with(changes, num_sites=5):
    return resolve(validate(Plan, with_keys(BASE, changes), "the plan"), num_sites)


def test_local_noise_is_left_out_of_a_stored_plan():
    assert "noise" not in ExamplePrivacy(target_epsilon=8).model_dump()
    assert ExamplePrivacy(target_epsilon=8, noise="shared").model_dump()["noise"] == "shared"


@pytest.mark.parametrize(
    ("num_sites", "changes", "colluders", "honest"),
    [
        (3, {}, 1, 2),
        (4, {}, 1, 3),
        (5, {}, 1, 4),
        (10, {}, 2, 8),
        (10, {"cohort.quorum": 8, "secure.colluders": 3}, 3, 5),
    ],
)
def test_the_shares_are_sized_for_the_quorum_without_the_colluders(num_sites, changes, colluders, honest):
    spec = resolve_with(changes, num_sites)
    session = spec.require_round().session
    assert (session.shares_noise, session.colluders, session.honest_survivors) == (True, colluders, honest)
    assert "shared_noise" in {notice.code for notice in spec.notices}


def test_sites_refuse_shares_that_allow_for_no_colluder():
    with pytest.raises(ConfigError, match="this site expects 1 of 5"):
        resolve_with({"secure.colluders": 0}).require_round()


@pytest.mark.parametrize("rule", UNSUPPORTED)
def test_an_unsupported_setting_is_refused_with_its_fix(rule):
    changes, fix = UNSUPPORTED[rule]
    with pytest.raises(ConfigError) as refused:
        resolve_with(changes)
    assert f"shared-noise/{rule}" in refused.value.rules
    assert fix in str(refused.value)


@pytest.mark.parametrize(("rounds", "warns"), [(10, True), (30, False)])
def test_a_run_of_few_steps_gets_a_warning(rounds, warns):
    assert ("shared_noise_few_steps" in {notice.code for notice in resolve_with({"rounds": rounds}).notices}) == warns
