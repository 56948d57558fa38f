"""Central (client-level) DP: noise calibration, privacy loss and plan validation."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from foedus.errors import ConfigError
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.plan import Plan
from foedus.planning.validation import validate_plan
from foedus.privacy.accounting.accountant import Accountant, epsilon
from foedus.privacy.accounting.run_account import RunAccount, compose_round, read_account
from foedus.privacy.mechanisms.central_dp import (
    build_round_events,
    calibrate_plan,
    count_rest_rounds,
    deviation_of_mean,
    get_noise_multiplier,
    rounds_within_budget,
    validate_central_dp_model,
)
from plain_runs import plain_plan

VECTOR = json.loads((Path(__file__).parents[1] / "accounting" / "federated.json").read_text())["client_level_dp_fedavg"]


def plan(privacy: dict[str, Any] | None = None, rounds: int = 10, **changes: Any) -> Plan:
    values = {
        "name": "p",
        "task": "t",
        "rounds": rounds,
        "training": {"steps": 1},
        "cohort": {"count": 50},
        "privacy": {"unit": "site"} | ({"noise_multiplier": 1.0} if privacy is None else privacy),
    }
    return plain_plan(**values | changes)


def spent(of: Plan, rounds: int, accountant: Accountant = "pld") -> float:
    events = [event for round in range(1, rounds + 1) for event in build_round_events(of, round)]
    return epsilon(events, VECTOR["delta"], accountant)


def test_noise_hangs_on_nothing_but_the_plan() -> None:
    """Of 50 sites with noise 1 and clip norm 3 the sum's is 3 and the mean's 3/50, whoever answers."""
    assert deviation_of_mean(plan({"noise_multiplier": 1.0, "clip_norm": 3.0}), 3.0, 1000) == pytest.approx(0.06, 2e-3)


def test_rounds_add_up() -> None:
    everybody = plan()
    assert spent(everybody, VECTOR["rounds"]) == pytest.approx(VECTOR["no_amplification"], rel=1e-3)
    accounts: list[RunAccount] = []
    for round in range(1, 4):
        accounts.append(compose_round(accounts, build_round_events(everybody, round), VECTOR["delta"]))
    assert [account.epsilon for account in accounts] == [pytest.approx(spent(everybody, n)) for n in (1, 2, 3)]
    assert read_account(accounts[-1].to_json()) == accounts[-1]


def test_sampled_sites_cost_less() -> None:
    sampled = plan({"noise_multiplier": VECTOR["z"], "population": VECTOR["clients"]})
    assert spent(sampled, VECTOR["rounds"], "rdp") == pytest.approx(VECTOR["poisson_rdp"], rel=1e-3)


@pytest.mark.parametrize("tree", [{}, {"mechanism": "tree"}, {"mechanism": "tree", "separation": 4}])
def test_a_target_is_met_by_the_whole_run(tree: dict[str, Any]) -> None:
    made = calibrate_plan(plan({"target_epsilon": 4.0} | tree))
    assert made.site_privacy is not None
    assert 3.9 < spent(made, made.rounds) <= 4.0
    assert rounds_within_budget(made) == made.rounds
    assert get_noise_multiplier(made.site_privacy) > 1


def test_with_noise_and_target_the_run_is_as_long_as_the_budget() -> None:
    made = calibrate_plan(plan({"target_epsilon": 8.0, "noise_multiplier": 2.0}, rounds=100))
    lasts = rounds_within_budget(made)
    assert 0 < lasts < 100
    assert spent(made, lasts) <= 8.0 < spent(made, lasts + 1)


def test_a_site_rests_between_two_rounds_of_a_tree() -> None:
    assert count_rest_rounds(plan()) == 0
    assert count_rest_rounds(plan({"noise_multiplier": 1.0, "mechanism": "tree"})) == 9
    assert count_rest_rounds(plan({"noise_multiplier": 1.0, "mechanism": "tree", "separation": 3})) == 2


@pytest.mark.parametrize(
    ("changes", "told"),
    [
        ({"cohort": {"minimum": 5}}, "set cohort.count: the sum must be divided by a fixed number"),
        ({"aggregator": {"weighting": "examples"}}, "remove aggregator.weighting"),
        ({"aggregator": {"name": "multi-krum", "f": 1}}, "'multi-krum' compares updates"),
        ({"aggregator": {"pre": ["nnm"]}}, "'mean' with pre compares updates"),
        ({"aggregator": {"clip_norm": 1.0}}, "remove aggregator.clip_norm"),
        ({"protection": "committee"}, "needs one sum"),
        ({"protection": "masks"}, "set secure.clip_norm to 1 too"),
        (
            {"protection": "masks", "secure": {"noise": "skellam", "noise_multiplier": 1.0}},
            "either the sites or the server",
        ),
        ({"cohort": {"count": 5, "late": "keep"}}, "set cohort.late to drop"),
    ],
)
def test_invalid_central_dp_plan_is_rejected_at_submission(changes: dict[str, Any], told: str) -> None:
    validate_plan(plan())
    with pytest.raises(ConfigError, match=told):
        validate_plan(plan(**changes))


@pytest.mark.parametrize("cohort", [{"count": 5, "quorum": 3}, {"count": 5, "over_selection": 0.5}, {"count": 11}])
def test_poisson_sampling_rejects_conflicting_cohort_settings(cohort: dict[str, Any]) -> None:
    with pytest.raises(
        ConfigError, match=r"central DP: (Poisson sampling gives a cohort of any size|cohort.count is 11)"
    ):
        validate_plan(plan({"noise_multiplier": 1.0, "population": 10}, cohort=cohort))


def test_a_target_that_cannot_be_met_is_refused() -> None:
    with pytest.raises(ConfigError, match=r"target_epsilon is 1, and one round with noise_multiplier 1 costs 4\.377"):
        calibrate_plan(plan({"target_epsilon": 1.0, "noise_multiplier": 1.0}))
    with pytest.raises(ConfigError, match="is unreachable"):
        calibrate_plan(plan({"target_epsilon": 1e-9, "delta": 1e-12}))
    with pytest.raises(ConfigError, match="adaptive clipping with noise_multiplier 9 needs more than 90"):
        calibrate_plan(plan({"noise_multiplier": 9.0, "clipping": "adaptive"}))


def test_what_gets_no_noise_must_stay_at_the_sites() -> None:
    layout = Layout((TensorSpec("w", (2,), "float32", Role.TRAINABLE), TensorSpec("m", (2,), "float32", Role.BUFFER)))
    with pytest.raises(ConfigError, match=r"2 values in buffers and counters \(.*\), which get no noise"):
        validate_central_dp_model(plan(), layout)
    validate_central_dp_model(plan(aggregator={"buffers": "local"}), layout)
