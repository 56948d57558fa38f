"""Plan validation: errors name the invalid key and a fix, and valid plans survive a serialisation round trip."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
from foedus.core.configuration import load, read_toml, validate, validate_json
from foedus.errors import ConfigError
from foedus.plan import Gossip, Plan
from foedus.stored_plans import read_stored_plan
from hypothesis import given
from hypothesis import strategies as st

BASE = {
    "privacy": "none",
    "protection": "none",
    "name": "heart",
    "task": "heart",
    "rounds": 3,
    "training": {"epochs": 1},
}

IMPOSSIBLE = [
    ({"rounds": -1}, "rounds", "greater than or equal to 0"),
    ({"rounds": "many"}, "rounds", "valid integer"),
    ({"rounds": 10**7}, "rounds", "less than or equal to 1000000"),
    ({"name": "Heart!"}, "name", "lower-case letters"),
    ({"name": ""}, "name", "lower-case letters"),
    ({"task": "../heart"}, "task", "lower-case letters"),
    ({"seed": -1}, "seed", "greater than or equal to 0"),
    ({"seed": 2**63}, "seed", "less than"),
    ({"training": {}}, "training", "exactly one of epochs and steps"),
    ({"training": {"epochs": 1, "steps": 1}}, "training", "exactly one of epochs and steps"),
    ({"training": {"epochs": 0}}, "training.epochs", "greater than 0"),
    ({"training": {"epochs": 1, "learning_rate": float("nan")}}, "training.learning_rate", "finite"),
    ({"training": {"epochs": 1, "learning_rate": float("inf")}}, "training.learning_rate", "finite"),
    ({"training": {"epochs": 1, "learning_rate": 0}}, "training.learning_rate", "greater than 0"),
    ({"training": {"epochs": 1, "momentum": 1.0}}, "training.momentum", "less than 1"),
    (
        {"training": {"epochs": 1, "momentum": 0.9, "optimizer": "adam"}},
        "training",
        'momentum requires optimizer "sgd"',
    ),
    ({"training": {"epochs": 1, "optimizer": "lbfgs"}}, "training.optimizer", "'sgd', 'adam' or 'adamw'"),
    ({"training": {"epochs": 1, "proximal_mu": -1}}, "training.proximal_mu", "greater than or equal to 0"),
    ({"cohort": {"fraction": 0}}, "cohort.fraction", "greater than 0"),
    ({"cohort": {"fraction": 1.5}}, "cohort.fraction", "less than or equal to 1"),
    ({"cohort": {"fraction": 0.5, "count": 2}}, "cohort", "count or fraction, not both"),
    ({"cohort": {"count": 2, "minimum": 3}}, "cohort", "below minimum 3"),
    ({"cohort": {"count": 2, "quorum": 3}}, "cohort", "above count 2"),
    ({"cohort": {"deadline_seconds": 0}}, "cohort.deadline_seconds", "greater than 0"),
    ({"cohort": {"late": "maybe"}}, "cohort.late", "'drop' or 'keep'"),
    ({"cohort": {"over_selection": 5}}, "cohort.over_selection", "less than or equal to 4"),
    ({"aggregator": {"name": "Magic!"}}, "aggregator.name", "lower-case letters"),
    ({"aggregator": {"parameters": {"f": 1}}}, "aggregator", "f does not belong in parameters: set aggregator.f"),
    ({"aggregator": {"max_examples": 0}}, "aggregator.max_examples", "greater than 0"),
    ({"server_optimizer": {"name": "sgd"}}, "server_optimizer", "'fedavg'"),
    ({"server_optimizer": {"name": "fedavg", "learning_rate": -1}}, "learning_rate", "greater than 0"),
    ({"evaluation": {"every": 0, "target": 0.9}}, "evaluation", "set every to 1 or more"),
    ({"protection": "secure-sum"}, "protection", "'none'"),
    ({"privacy": {"unit": "person"}}, "privacy", "'example', 'site'"),
    ({"privacy": {"unit": "example"}}, "privacy.example", "exactly one of noise_multiplier and target_epsilon"),
    ({"privacy": {"unit": "site"}}, "privacy.site", "give noise_multiplier, target_epsilon or both"),
    ({"privacy": {"unit": "example", "noise_multiplier": 0}}, "privacy.noise_multiplier", "greater than 0"),
    ({"privacy": {"unit": "example", "target_epsilon": 8, "delta": 1}}, "privacy.delta", "less than 1"),
    (
        {"privacy": {"unit": "site", "noise_multiplier": 1.0, "mechanism": "tree", "population": 9}},
        "privacy.site",
        "needs a fixed clip norm and no sampling",
    ),
]


@pytest.mark.parametrize(("change", "key", "reason"), IMPOSSIBLE)
def test_impossible(change, key, reason):
    with pytest.raises(ConfigError) as caught:
        validate(Plan, {**BASE, **change}, "plan.toml")
    message = str(caught.value)
    assert message.startswith("plan.toml: ")
    assert key in message
    assert reason in message
    assert "\n" not in message


@pytest.mark.parametrize(
    ("change", "key", "hint"),
    [
        ({"round": 3}, "round", "did you mean rounds?"),
        ({"cohort": {"qorum": 1}}, "cohort.qorum", "did you mean quorum?"),
        ({"training": {"epochs": 1, "learnin_rate": 1}}, "training.learnin_rate", "did you mean learning_rate?"),
        ({"server_optimizer": {"name": "fedadam", "taw": 1}}, "taw", "did you mean tau?"),
        ({"zzzzzz": 3}, "zzzzzz", f"remove it, or use one of: {', '.join(sorted(Plan.model_fields))}"),
    ],
)
def test_unknown_keys(change, key, hint):
    with pytest.raises(ConfigError, match=f"{key} is not a known key") as caught:
        validate(Plan, {**BASE, **change}, "plan.toml")
    assert caught.value.hint == hint


def test_unknown_key_without_a_near_match_lists_the_keys_of_its_table():
    with pytest.raises(ConfigError) as caught:
        validate(Plan, {**BASE, "training": {"epochs": 1, "lr": 0.05}}, "plan.toml")
    assert caught.value.hint.startswith("remove it, or use one of: batch_size, epochs, keep_optimizer_state, ")


@pytest.mark.parametrize(
    ("key", "value", "entry"),
    [
        ("server_optimizer", "fedadam", 'name = "fedadam"'),
        ("cohort", "all", "key = value"),
    ],
)
def test_value_in_place_of_a_table_shows_the_table_form(key, value, entry):
    with pytest.raises(ConfigError, match="expected a table") as caught:
        validate(Plan, {**BASE, key: value}, "plan.toml")
    assert caught.value.hint == f"write [{key}] on a line of its own, with {entry} below it"


def test_a_missing_key():
    with pytest.raises(ConfigError, match="task is missing") as caught:
        validate(Plan, {key: value for key, value in BASE.items() if key != "task"}, "plan.toml")
    assert "task" in caught.value.hint


def test_files(tmp_path):
    path = tmp_path / "plan.toml"
    with pytest.raises(ConfigError, match="there is no file"):
        load(Plan, path)
    path.write_text("name = ")
    with pytest.raises(ConfigError, match="not valid TOML"):
        load(Plan, path)
    path.write_bytes(b"name = '\xff'")
    with pytest.raises(ConfigError, match="not UTF-8 text: line 1"):
        load(Plan, path)
    path.write_bytes(b"#" * (1 << 21))
    with pytest.raises(ConfigError, match="larger than"):
        load(Plan, path)
    with pytest.raises(ConfigError, match="cannot be read"):
        read_toml(tmp_path)


cohorts = st.one_of(
    st.fixed_dictionaries({"fraction": st.floats(0.01, 1)}, optional={"minimum": st.integers(1, 5)}),
    st.fixed_dictionaries({"count": st.integers(2, 9)}, optional={"minimum": st.integers(1, 2), "quorum": st.just(1)}),
)


@given(
    cohorts,
    st.one_of(
        st.fixed_dictionaries({"epochs": st.integers(1, 9)}), st.fixed_dictionaries({"steps": st.integers(1, 9)})
    ),
    st.sampled_from(["fedavg", "fedavgm", "fedadam", "fedyogi", "fedadagrad"]),
    st.integers(0, 2**63 - 1),
)
def test_a_plan_survives_being_written_out(cohort, training, optimizer, seed):
    """The operator's machine sends it so, and the server keeps it so, defaults and all."""
    plan = validate(
        Plan,
        {**BASE, "cohort": cohort, "training": training, "server_optimizer": {"name": optimizer}, "seed": seed},
        "plan",
    )
    assert validate_json(Plan, plan.model_dump_json(), "again") == plan


@given(
    st.fixed_dictionaries(
        {},
        optional={
            "privacy": st.sampled_from(["none", {"target_epsilon": 3}]),
            "protection": st.sampled_from(["none", "auto", "masks"]),
            "aggregator": st.just("mean"),
            "rounds": st.integers(1, 9),
        },
    )
)
def test_defaults_and_opt_outs_survive_being_sent_and_stored(keys):
    plan = validate(Plan, {"name": "heart", "task": "heart"} | keys, "plan")
    for again in (validate_json(Plan, plan.model_dump_json(), "again"), read_stored_plan(plan.model_dump_json())):
        assert again.model_dump() == plan.model_dump()
        assert (again.privacy is None) == (keys.get("privacy") == "none")
        assert again.leaves_protection_open == ("protection" not in keys)
        assert again.leaves_rule_open == plan.leaves_rule_open


@pytest.mark.adversarial
@given(
    st.one_of(
        st.text(),
        st.recursive(
            st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
            lambda inner: (
                st.lists(inner, max_size=3)
                | st.dictionaries(st.sampled_from([*BASE, "cohort", "x"]), inner, max_size=5)
            ),
        ).map(json.dumps),
        st.just("[" * 100_000),
    )
)
def test_any_text_is_a_plan_or_a_config_error(text):
    with suppress(ConfigError):
        assert validate_json(Plan, text, "the plan").name


@pytest.mark.parametrize(
    ("values", "reason"),
    [
        ({"topology": "random-peer"}, 'one-way links, but mixing "average" needs two-way'),
        ({"topology": "edges"}, "edges must be set together"),
        ({"edges": [["a", "b"]]}, "edges must be set together"),
        ({"group_size": 1}, "greater than or equal to 2"),
        ({"mixing": "median"}, "'average'"),
        ({"mixing": "masked"}, 'needs topology "full" or "groups"'),
        ({"mixing": "masked", "topology": "groups", "group_size": 2}, "group_size of at least 3"),
        ({"mixing": "clipped"}, "needs 3 neighbours per site, .* gives 2: .* set gossip.clip"),
    ],
)
def test_gossip_that_cannot_work_is_refused(values: dict[str, object], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        validate(Gossip, values, "plan.toml")
