"""When a run waits for the size that a site needs, and when it goes on without that site."""

import random
from itertools import combinations

import pytest
from foedus.server.rounds.cohort_size import NEVER, CohortSize, choose_size, count_largest_round, select_compatible
from plain_runs import plain_plan


def make_plan(**changes):
    return plain_plan(name="toy", task="toy", rounds=1, training={"steps": 1}, **changes)


def choose(needs, present, possible, reference=None, **changes):
    return choose_size(make_plan(**changes), needs, set(present), set(possible), reference)


def test_strict_sites_wait_for_a_size_that_the_run_can_reach():
    strict = dict.fromkeys("abcd", 5)
    assert choose(strict, "abcd", "abcde") == CohortSize(5, waiting=frozenset("abcd"))
    assert choose(strict, "abcde", "abcde") == CohortSize(5)
    assert choose(strict, "abcd", "abcd") == CohortSize()


def test_one_site_without_limits_does_not_train_alone():
    assert choose(dict.fromkeys("abc", 5), "abcd", "abcde").minimum == 5


def test_five_sites_or_a_stated_quorum_go_on_without_the_site():
    assert choose({"a": 7}, "abcdef", "abcdefg") == CohortSize(0, frozenset("a"))
    assert choose({"a": 5}, "abcd", "abcde", cohort={"quorum": 3}) == CohortSize(0, frozenset("a"))
    assert choose({"a": 7, "b": 5}, "abcdef", "abcdefg") == CohortSize(5, frozenset("a"))
    assert choose({"a": 7}, "abcdef", "abcdefg", reference="a").minimum == 7


def test_site_that_always_refuses_does_not_count():
    needs = dict.fromkeys("abcd", 5) | {"f": NEVER}
    assert choose(needs, "abcdf", "abcdef") == CohortSize(5, frozenset("f"), frozenset("abcd"))
    assert choose(needs, "abcd", "abcdf") == CohortSize()


@pytest.mark.parametrize(
    ("settings", "largest"),
    [
        ({}, 10),
        ({"cohort": {"count": 4}}, 4),
        ({"cohort": {"fraction": 0.7}}, 7),
        ({"cohort": {"quorum": 4}}, 10),
        ({"cohort": {"quorum": 4}, "protection": "masks"}, 4),
        ({"coordinator": "asynchronous", "buffer": {"size": 3}}, 3),
    ],
)
def test_plan_limits_the_size(settings, largest):
    assert count_largest_round(make_plan(**settings), 10) == largest


def test_compatible_sites_match_an_exhaustive_search():
    rng, sites = random.Random(0), "abcdefg"
    for _ in range(100):
        needs, count = {site: rng.randrange(9) for site in sites}, rng.choice([None, 3, 5])
        groups = [set(group) for size in range(8) for group in combinations(sites, size)]
        valid = [group for group in groups if all(needs[site] <= min(len(group), count or 7) for site in group)]
        assert select_compatible(make_plan(cohort={"count": count}), needs, sites) == max(valid, key=len)
