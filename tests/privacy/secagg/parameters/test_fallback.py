"""Fallback plans after sites are excluded: reduced cohort sizes and Byzantine tolerance, and their validation."""

from __future__ import annotations

import pytest
from foedus.errors import ConfigError
from foedus.extensions.frozen_modes.planning.session import resolve_packing, resolve_tolerances
from foedus.plan import Plan
from foedus.planning.validation import validate_plan
from foedus.privacy.secagg.planning.fallback import count_held_out, make_fallback_plan, replace_mode, shrink_plan


def plan(minimum: int = 10, *, f: int = 2, protection: str = "sketch", rule: str = "mda", **secure: object) -> Plan:
    return Plan.model_validate(
        {
            "name": "spring",
            "task": "toy",
            "rounds": 1,
            "training": {"steps": 1},
            "protection": protection,
            "cohort": {"minimum": minimum},
            "aggregator": {"name": rule} | ({} if rule == "mean" else {"f": f}),
            "secure": secure,
        }
    )


def numbers(plan: Plan) -> tuple[int, int, int, int]:
    """n, T, D and E with no more sites than the plan asks for."""
    n = plan.cohort.sites_needed
    reserves = resolve_tolerances(plan, n)
    return n, reserves.privacy_threshold, reserves.dropouts, reserves.wrong_holders


def test_two_that_have_spoilt_a_sketch_are_two_sites_and_one_liar_less() -> None:
    wanted = plan()
    assert numbers(wanted) == (10, 2, 1, 2)
    left = shrink_plan(wanted, spoilers=2, resting=0)
    assert (numbers(left), left.aggregator.f) == ((8, 2, 1, 1), 1)
    validate_plan(left)


def test_smaller_cohort_fails_with_unchanged_tolerances() -> None:
    with pytest.raises(ConfigError, match="Needs 9 sites to tolerate 2 colluding, 0 dropouts and 2 faulty; you have 8"):
        validate_plan(shrink_plan(plan(), spoilers=0, resting=2))


def test_what_the_plan_says_itself_is_lowered_too() -> None:
    wanted = plan(12, wrong_holders=3).model_copy(update={"cohort": plan(12).cohort.model_copy(update={"quorum": 11})})
    left = shrink_plan(wanted, spoilers=3, resting=1)
    assert (left.secure.wrong_holders, left.aggregator.f, left.cohort.minimum, left.cohort.quorum) == (1, 0, 8, 7)


def test_a_count_is_lowered_and_what_is_not_said_stays_unsaid() -> None:
    wanted = plan().model_copy(update={"cohort": plan().cohort.model_copy(update={"count": 15})})
    cohort = shrink_plan(wanted, spoilers=1, resting=4).cohort
    assert (cohort.minimum, cohort.count, cohort.quorum) == (5, 10, None)


def test_under_masks_nobody_expects_liars() -> None:
    left = shrink_plan(plan(rule="mean", protection="masks"), spoilers=2, resting=2)
    assert (left.cohort.minimum, left.aggregator.f, left.secure.wrong_holders) == (6, None, None)


def test_the_fallback_has_the_rest_of_the_sites_and_none_of_its_own() -> None:
    wanted = plan(20, fallback="shares")
    assert count_held_out(wanted, 20) == 7
    left = make_fallback_plan(wanted)
    assert left is not None
    assert (left.protection, numbers(left), resolve_packing(left, 13)) == ("shares", (13, 3, 1, 2), 1)
    assert make_fallback_plan(left) is None
    assert replace_mode(wanted, "groups").secure.fallback is None


@pytest.mark.parametrize("fallback", [None, "none"])
def test_a_plan_without_a_fallback_is_held_to_nothing_more(fallback: str | None) -> None:
    assert make_fallback_plan(plan(fallback=fallback)) is None
    validate_plan(plan(fallback=fallback))


@pytest.mark.parametrize(
    ("minimum", "secure", "reason"),
    [
        (
            13,
            {"fallback": "shares"},
            "excludes 6 of 13 sites, leaving 7: protection 'shares': Needs [0-9]+ sites .*; you have 7",
        ),
        (25, {"fallback": "groups"}, 'set secure.regroup to "round"'),
        (20, {"fallback": "groups", "regroup": "round"}, "excludes 7 of 20 sites, leaving 13: protection 'groups'"),
    ],
)
def test_invalid_fallback_is_rejected_at_submission(minimum: int, secure: dict[str, object], reason: str) -> None:
    with pytest.raises(ConfigError, match=reason):
        validate_plan(plan(minimum, f=1, **secure))


def test_a_fallback_that_can_be_is_taken() -> None:
    validate_plan(plan(14, f=1, fallback="shares"))
    validate_plan(plan(40, f=1, fallback="groups", regroup="round", group_size=9, colluders=6))


def test_only_sketches_have_a_fallback() -> None:
    with pytest.raises(ConfigError, match=r"remove secure\.fallback"):
        validate_plan(plan(20, protection="shares", fallback="groups"))
