"""Amended plans: the sizes and privacy limits that follow a change of sites, and the amendments that are refused."""

import math

import pytest
from foedus.errors import ConfigError
from foedus.plan import Plan
from foedus.planning.amendment import Amendment, amend_plan
from foedus.planning.outline import make_flat_layout
from foedus.planning.resolver import resolve
from opt_outs import PLAIN

LAYOUT = make_flat_layout(100)
WITHOUT_D = Amendment(remove_sites=("d",))
ROBUST = {"protection": "committee", "aggregator": {"name": "trimmed-mean", "f": 1}}
NOISE = {"unit": "site", "noise_multiplier": 2.0}


def store(num_sites, **settings):
    """Return a plan as a server stores it."""
    plan = Plan.model_validate(PLAIN | {"name": "p", "task": "t", "rounds": 4, "training": {"steps": 1}} | settings)
    fitted = resolve(Plan.model_validate_json(plan.model_dump_json()), num_sites).plan
    return Plan.model_validate_json(fitted.model_dump_json())


def amend(amendment, num_sites, **settings):
    num_after = num_sites + len(amendment.add_sites) - len(amendment.remove_sites)
    return amend_plan(store(num_sites, **settings), amendment, num_after, LAYOUT)


@pytest.mark.parametrize(
    ("num_sites", "settings", "changes"),
    [
        (4, {}, {}),
        (4, {"cohort": {"minimum": 4, "quorum": 3}}, {"cohort.minimum": (4, 3)}),
        (4, {"cohort": {"count": 4, "quorum": 4}}, {"cohort.count": (4, 3), "cohort.quorum": (4, 3)}),
        (4, {"cohort": {"count": 2}}, {}),
        (4, {"coordinator": "asynchronous", "buffer": {"size": 4}}, {"buffer.size": (4, 3)}),
        (4, {"protection": "masks"}, {}),
        (
            4,
            {"protection": "masks", "cohort": {"minimum": 4}},
            {"cohort.minimum": (4, 3), "secure.min_sites": (4, 3), "secure.min_honest": (3, 2)},
        ),
        (5, {"protection": "masks", "cohort": {"minimum": 5}}, {"cohort.minimum": (5, 4), "secure.min_sites": (5, 4)}),
        (5, ROBUST, {}),  # a new submission among four sites would get a lower secure.min_sites
        (5, ROBUST | {"cohort": {"quorum": 5}}, {"cohort.quorum": (5, 4), "secure.min_sites": (5, 4)}),
    ],
)
def test_a_removal_lowers_only_the_sizes_that_no_longer_fit(num_sites, settings, changes):
    amended = amend(WITHOUT_D, num_sites, **settings)
    assert amended.changes == changes
    assert amended.plan.cohort.exclude == ("d",)
    assert any("as few as" in text for text in amended.warnings) == ("secure.min_sites" in changes)
    assert Plan.model_validate_json(amended.plan.model_dump_json()).secure.min_sites == amended.plan.secure.min_sites


def test_a_replaced_site_changes_no_size():
    swap = Amendment(add_sites=("e",), remove_sites=("d",))
    amended = amend(swap, 4, cohort={"minimum": 4, "sites": ("a", "b", "c", "d")})
    assert (amended.plan.cohort.sites, amended.changes) == (("a", "b", "c", "e"), {})
    assert amend(swap, 4, cohort={"exclude": ("e", "f")}).plan.cohort.exclude == ("d", "f")


def test_a_quorum_also_lowers_the_minimum():
    assert amend(Amendment(quorum=2), 4, cohort={"minimum": 4}).changes == {
        "cohort.minimum": (4, 2),
        "cohort.quorum": (None, 2),
    }


@pytest.mark.parametrize(
    ("num_sites", "settings"),
    [
        (4, ROBUST | {"cohort": {"quorum": 4}}),  # the median of three would show a third of each update
        (6, {"protection": "masks", "cohort": {"minimum": 6}, "secure": {"min_sites": 6}}),
    ],
)
def test_a_chosen_privacy_floor_is_lowered_only_with_a_quorum(num_sites, settings):
    with pytest.raises(ConfigError, match=f"secure.min_sites is {num_sites}") as refusal:
        amend(WITHOUT_D, num_sites, **settings)
    assert f"--quorum {num_sites - 1}" in refusal.value.hint
    amended = amend(Amendment(remove_sites=("d",), quorum=num_sites - 1), num_sites, **settings)
    assert amended.plan.secure.min_sites == num_sites - 1
    assert amended.warnings


def test_the_operator_is_warned_once_strict_sites_would_refuse():
    masks = {"protection": "masks", "cohort": {"minimum": 5}}
    assert "will now refuse" in amend(WITHOUT_D, 5, **masks).warnings[-1]
    assert not amend(WITHOUT_D, 6, **masks).warnings


def test_central_dp_keeps_its_noise_multiplier_and_states_the_new_divisor():
    settings = {"cohort": {"count": 4}, "privacy": {"unit": "site", "target_epsilon": 8.0}}
    amended = amend(WITHOUT_D, 4, **settings)
    assert amended.plan.privacy == store(4, **settings).privacy
    assert "divides the sum by 3" in amended.notes[0]


@pytest.mark.parametrize(
    ("amendment", "num_sites", "settings", "cause"),
    [
        (WITHOUT_D, 3, {"protection": "masks"}, "2 sites"),
        (WITHOUT_D, 5, {"aggregator": {"name": "krum", "f": 1}, "cohort": {"minimum": 5}}, "4 sites"),
        (WITHOUT_D, 4, {"cohort": {"count": 4}, "privacy": NOISE | {"population": 5}}, "sampling rate"),
        (WITHOUT_D, 4, {"cohort": {"count": 4}, "privacy": NOISE | {"mechanism": "tree", "separation": 1}}, "cancels"),
        (Amendment(quorum=5), 4, {}, "needs 5 sites"),
        (Amendment(quorum=3), 4, {"cohort": {"count": 2}}, "above count 2"),
        (Amendment(quorum=2), 4, {"protection": "masks"}, "quorum of 2"),
        (Amendment(limits={"deadline_seconds": 0.0}), 4, {}, "deadline_seconds"),
        (Amendment(limits={"deadline_seconds": math.inf}), 4, {}, "finite"),
        (Amendment(limits={"round_seconds": math.nan}), 4, {}, "finite"),
        (Amendment(limits={"fraction": 0.5}), 4, {}, "cannot be amended"),
    ],
)
def test_an_amendment_that_cannot_run_is_refused(amendment, num_sites, settings, cause):
    with pytest.raises(ConfigError, match=cause):
        amend(amendment, num_sites, **settings)


def test_a_time_limit_can_be_unset_while_sites_are_missing():
    amended = amend(Amendment(limits={"round_seconds": math.inf}), 2, cohort={"minimum": 4, "round_seconds": 60.0})
    assert amended.changes == {"cohort.round_seconds": (60, None)}
    assert "needs 4 sites, but there are 2" in amended.warnings[0]


def test_a_stored_plan_keeps_a_rule_without_rounds():
    """The sites have approved the rule in that form."""
    privacy = {"tune": "auto", "target_epsilon": 8.0}
    values = store(5, rounds=6, aggregator={"name": "robust"}, privacy=privacy).model_dump()
    values["aggregator"]["parameters"] = {}
    stored = Plan.model_validate(values)
    assert amend_plan(stored, WITHOUT_D, 4, LAYOUT).plan.aggregator == stored.aggregator
