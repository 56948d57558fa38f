"""The example Flower client on five real site processes."""

from __future__ import annotations

import pytest

pytest.importorskip("flwr", reason="make flower installs it beside")

import foedus
from foedus.errors import ConfigError, RoundFailed
from foedus.examples.porting import flower_client

pytestmark = pytest.mark.slow

SITES = {f"site-{part}": {"partition-id": part, "num-partitions": 5} for part in range(5)}
PLAN = {"name": "digits", "task": "flower", "rounds": 3, "training": {"epochs": 1}, "privacy": None}


@pytest.fixture(scope="module")
def operator():
    with foedus.local_federation(
        f"{flower_client.__file__}:task", sites=SITES, policy={"max_epsilon": "none"}
    ) as federation:
        yield federation.client


def test_client_learns_with_secure_aggregation_and_a_trimmed_mean(operator):
    plan = PLAN | {"aggregator": {"name": "trimmed-mean", "f": 1}}
    run = operator.wait(operator.submit(plan, flower_client.task))
    assert run.plan["protection"] == "committee"
    assert [one.num_sites for one in run.rounds] == [5, 5, 5]
    assert run.curve("accuracy")[-1][1] > 0.8


def test_dp_sgd_is_refused_with_cause_and_fix(operator):
    plan = PLAN | {"privacy": {"unit": "example", "clip_norm": 1.0, "target_epsilon": 3.0}}
    with pytest.raises(ConfigError, match="a Flower client cannot use it") as refusal:
        operator.submit(plan, flower_client.task)
    assert 'privacy = "none"' in refusal.value.hint
    with pytest.raises(RoundFailed, match=r"DP-SGD.*TorchTask"):  # with only a model, the sites refuse
        operator.wait(operator.submit(plan, flower_client.task.initial(1)), timeout=60)
