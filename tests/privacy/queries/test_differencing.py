"""Differencing attacks: queries without noise are refused if their sums together would isolate a few sites."""

from __future__ import annotations

from itertools import combinations

import numpy as np
import pytest
from foedus.privacy.queries.differencing import can_isolate_sites, find_differencing_risk
from hypothesis import given, settings
from hypothesis import strategies as st
from masked_sessions import federation, session

SITES = [bytes([number]) * 16 for number in range(12)]


def cohort(*numbers: int) -> frozenset[bytes]:
    return frozenset(SITES[number] for number in numbers)


TEN = cohort(*range(10))


def test_one_site_fewer_or_more_or_exchanged() -> None:
    for other in (TEN - cohort(3), TEN | cohort(10), TEN - cohort(3) | cohort(10), TEN - cohort(3, 4)):
        assert "differ by" in find_differencing_risk(other, [TEN])
    assert find_differencing_risk(TEN, []) == ""
    assert find_differencing_risk(TEN, [TEN]) == ""
    assert find_differencing_risk(TEN - cohort(3, 4, 5), [TEN]) == ""
    assert "expected at least 5" in find_differencing_risk(TEN - cohort(3, 4, 5), [TEN], fewest=5)


def test_a_cohort_of_one_or_two_is_an_answer_about_them() -> None:
    assert find_differencing_risk(cohort(1), [])
    assert find_differencing_risk(cohort(1, 2), [])
    assert find_differencing_risk(cohort(1, 2, 3), []) == ""


def test_three_distant_cohorts_can_isolate_a_site() -> None:
    """{0..4, 10} + {5..9} - {0..9} is site 10 alone."""
    answered = [cohort(0, 1, 2, 3, 4, 10), cohort(5, 6, 7, 8, 9)]
    assert find_differencing_risk(answered[1], answered[:1]) == ""
    assert all(len(TEN ^ before) >= 3 for before in answered)
    assert "with 2 earlier results" in find_differencing_risk(TEN, answered)


def test_what_cancels_with_other_factors_than_one() -> None:
    """{0,1,2} + {0,3,4,5} + {1,3,4,5} + … counted twice over: here 2·x0 comes out."""
    answered = [cohort(0, 1, 2, 3), cohort(0, 4, 5, 6)]
    assert not can_isolate_sites(answered)
    assert can_isolate_sites([*answered, cohort(1, 2, 3, 4, 5, 6)])  # the first two less the third are twice site 0


def by_ranks(cohorts: list[frozenset[bytes]], num_sites: int) -> bool:
    """A combination is of these sites alone if without their columns the rank is smaller."""
    matrix = np.array([[float(SITES[n] in one) for n in range(num_sites)] for one in cohorts])
    rank = np.linalg.matrix_rank(matrix)
    few = [*combinations(range(num_sites), 1), *combinations(range(num_sites), 2)]
    return any(np.linalg.matrix_rank(np.delete(matrix, out, axis=1)) < rank for out in few)


@pytest.mark.slow
@settings(max_examples=300, deadline=None)
@given(st.lists(st.sets(st.integers(0, 8), min_size=3), min_size=1, max_size=6))
def test_isolation_is_what_ranks_say(chosen: list[set[int]]) -> None:
    cohorts = [cohort(*numbers) for numbers in chosen]
    assert can_isolate_sites(cohorts) == by_ranks(cohorts, 9)


@pytest.mark.slow
def test_many_sites_and_answers_can_be_compared() -> None:
    random = np.random.default_rng(0)
    sites = [number.to_bytes(16, "big") for number in range(1000)]
    cohorts = [frozenset(sites[n] for n in random.choice(1000, 900, replace=False)) for _ in range(20)]
    assert not can_isolate_sites(cohorts)
    assert can_isolate_sites([*cohorts, cohorts[0] ^ frozenset([sites[0]])])


def test_sites_always_asked_together_protect_each_other() -> None:
    together = [cohort(0, 1, 2, 3, 4, 5), cohort(0, 1, 2, 6, 7, 8), cohort(3, 4, 5, 6, 7, 8)]
    assert not can_isolate_sites(together)
    assert can_isolate_sites([*together, cohort(0, 1, 9, 10, 11)]) is False
    assert can_isolate_sites([cohort(0, 1, 2, 3, 4, 5), cohort(0, 1, 2, 3), cohort(6, 7, 8)])


def test_a_list_that_was_shown_and_not_opened_hides_a_difference_of_two_honest_sites() -> None:
    """The limit of what a site can compare, which is what it has acknowledged: others may have opened another sum."""
    made = federation(12)
    colluding, aware, fooled = made.ids[:3], made.ids[3:8], made.ids[8:]
    first = session(made, colluders=3)
    opened, shown = frozenset(made.ids), frozenset((*aware[3:], *fooled))
    assert len(shown) >= first.needed_survivors
    assert len((*aware, *colluding)) >= first.needed_acks  # so the sum over all is opened
    assert len((*fooled, *colluding)) < first.needed_acks  # and the one that was shown is not
    again = frozenset((*colluding[1:], *aware[:3], *fooled))
    second = session(federation(len(again)), colluders=2)
    assert len((*fooled, *colluding[1:])) >= second.needed_acks
    fewest = second.colluders + 3
    assert find_differencing_risk(again, [opened], fewest)  # those who are aware of it would refuse
    assert not find_differencing_risk(again, [shown], fewest)
    assert len(opened - again - set(colluding)) == 2
