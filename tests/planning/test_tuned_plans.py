"""A plan with privacy.tune = "auto" leaves its DP-SGD settings to foedus, unless it states them."""

import json

import pytest
from foedus.core.configuration import validate, validate_json
from foedus.errors import ConfigError
from foedus.models.layout import Layout, Role, TensorSpec
from foedus.plan import ExamplePrivacy, LocalTraining, Plan
from foedus.planning.resolver import resolve
from opt_outs import PLAIN

AUTO = {"tune": "auto", "target_epsilon": 8.0}
HEAD = {"head.weight": (20, 384), "head.bias": (20,)}
HIDDEN = {"hidden.weight": (384, 30), "hidden.bias": (384,)}


def make_plan(**keys):
    return validate(Plan, PLAIN | {"name": "a", "task": "a", "rounds": 6, "privacy": AUTO} | keys, "the plan")


def make_layout(trainable, frozen=None):
    roles = ((trainable, Role.TRAINABLE), (frozen or {}, Role.FROZEN))
    return Layout(tuple(TensorSpec(n, shape, "float32", role) for shapes, role in roles for n, shape in shapes.items()))


LORA = make_layout({"q.lora_A.weight": (2, 8), "q.lora_B.weight": (8, 2)}, {"q.weight": (8, 8)})


def list_codes(plan, layout=None):
    return {notice.code for notice in resolve(plan, 5, layout).notices}


@pytest.mark.parametrize(
    ("layout", "steps"),
    [(make_layout(HEAD), 6), (make_layout(HIDDEN | HEAD), 20), (make_layout(HIDDEN | HEAD, {"base": (9,)}), 6)],
)
def test_the_steps_follow_from_the_model(layout, steps):
    spec = resolve(make_plan(), 5, layout)
    assert (spec.plan.training.steps, spec.plan.training.schedule) == (steps, "linear")
    assert f"Each later round takes {steps} steps" in " ".join(notice.text for notice in spec.notices)
    assert resolve(spec.plan, 5, layout).plan == spec.plan


def test_stated_values_win_even_if_they_are_the_defaults():
    plan = make_plan(training={"steps": 6, "learning_rate": 0.01}, privacy=AUTO | {"clip_norm": 1.0})
    resolved = resolve(plan, 5, make_layout(HIDDEN | HEAD)).plan
    assert (resolved.training.steps, resolved.privacy.tuned) == (6, ("batch_size",))
    assert resolved.algorithm.options == {"rounds": 6, "clip_norm": 1.0, "learning_rate": 0.01}


def test_settings_objects_state_the_same_as_tables():
    objects = Plan(
        **PLAIN | {"privacy": ExamplePrivacy(**AUTO)}, name="a", task="a", rounds=6, training=LocalTraining(epochs=2)
    )
    assert objects == make_plan(training={"epochs": 2})
    assert objects.privacy.tuned == ("batch_size", "learning_rate", "clip_norm")


def test_a_value_that_is_edited_in_a_serialised_plan_wins():
    values = make_plan().model_dump(mode="json")
    values["training"] |= {"learning_rate": 3.0, "steps": 4}
    assert validate_json(Plan, json.dumps(values), "the plan").privacy.tuned == ("batch_size", "clip_norm")


@pytest.mark.parametrize(
    ("keys", "allowed"),
    [
        ({}, True),
        ({"aggregator": {"name": "robust"}, "protection": "auto"}, True),
        ({"aggregator": {"name": "median", "clip_norm": 1.0}}, False),
        ({"coordinator": "gossip", "gossip": {"topology": "full"}}, False),
    ],
)
def test_sites_choose_their_steps_only_where_the_aggregation_allows_for_it(keys, allowed):
    assert resolve(make_plan(**keys), 5, make_layout(HEAD)).plan.sites_choose_steps == allowed


def test_lora_without_a_head_takes_fewer_steps():
    assert resolve(make_plan(), 5, LORA).plan.training.steps == 3


@pytest.mark.parametrize("layout", [make_layout(HEAD), make_layout(HIDDEN | HEAD), LORA])
def test_an_extension_changes_nothing_that_sites_receive(layout):
    before = resolve(make_plan(), 5, layout).plan
    after = resolve(before.model_copy(update={"rounds": 20}), 5, layout, running=True).plan
    assert after == before.model_copy(update={"rounds": 20})
    assert validate_json(Plan, after.model_dump_json(), "the stored plan").privacy.lengthens


def test_other_plans_are_serialised_as_before():
    plan = make_plan(privacy={"unit": "example", "target_epsilon": 8.0}, training={"epochs": 1})
    assert not {"tune", "tuned"} & plan.model_dump()["privacy"].keys()
    assert resolve(plan, 5).plan.algorithm is None


@pytest.mark.parametrize(
    ("keys", "fix"),
    [
        ({"rounds": 1}, "set rounds to 2"),
        ({"algorithm": {"name": "fednova"}}, "cannot have this"),
        ({"coordinator": "asynchronous", "buffer": {"size": 1, "algorithm": "fedasync"}}, "fedbuff"),
        ({"coordinator": "gossip", "gossip": {"topology": "cyclic"}}, "only one has the model"),
        ({"training": {"optimizer": "adamw"}}, "or set training.learning_rate"),
        ({"privacy": {"tune": "auto", "noise_multiplier": 1.0}}, "give target_epsilon"),
        ({"privacy": None, "training": {"steps": 1}, "algorithm": "auto-tune"}, "set privacy.tune"),
    ],
)
def test_unsupported_plans_are_told_the_fix(keys, fix):
    with pytest.raises(ConfigError) as refusal:
        resolve(make_plan(**keys), 5)
    assert fix in f"{refusal.value} {refusal.value.hint}"


def test_settings_of_training_without_privacy_get_a_warning():
    privacy = {"unit": "example", "target_epsilon": 8.0}
    assert "dp_sgd_untuned" in list_codes(make_plan(privacy=privacy, training={"epochs": 1, "learning_rate": 0.1}))
    tuned_by_hand = make_plan(privacy=privacy, training={"steps": 5, "batch_size": 500, "learning_rate": 4.0})
    assert "dp_sgd_untuned" not in list_codes(tuned_by_hand) | list_codes(make_plan())


def test_a_small_batch_that_overrides_the_tuning_gets_a_warning():
    assert "dp_sgd_untuned" in list_codes(make_plan(training={"epochs": 1, "batch_size": 8, "learning_rate": 0.1}))


@pytest.mark.parametrize(("training", "is_replaced"), [({}, True), ({"learning_rate": 1.0}, False)])
def test_the_run_says_when_it_replaces_the_optimizer_of_a_task(training, is_replaced):
    notices = resolve(make_plan(training=training), 5).notices
    assert any("has its own optimizer" in notice.text for notice in notices) == is_replaced
