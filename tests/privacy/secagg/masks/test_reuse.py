"""A model is reused only if no combination of sums isolates a few sites. The check is compared with brute force."""

from __future__ import annotations

from fractions import Fraction
from itertools import combinations, product

import pytest
from foedus.errors import ConfigError
from foedus.privacy.secagg.client.model_reuse import ModelUse, check_model_reuse
from foedus.privacy.secagg.client.policy import SumPolicy
from hypothesis import assume, given, settings
from hypothesis import strategies as st

SITES = tuple(bytes([n]) * 16 for n in range(20))


def training(summed, round: int = 1, *, colluders: int = 2) -> ModelUse:
    return ModelUse("spring", round, colluders, None if summed is None else frozenset(SITES[n] for n in summed))


def fault(participants, *earlier: ModelUse, most: int = 9) -> str:
    return check_model_reuse([SITES[n] for n in participants], earlier, 3, most)


def test_a_model_that_was_never_trained_from_may_be() -> None:
    assert fault(range(10)) == ""


@pytest.mark.parametrize(("resting", "may"), [(0, False), (1, False), (4, False), (5, True), (9, True)])
def test_reuse_requires_excluding_colluders_plus_three(resting, may) -> None:
    told = fault(range(resting, 16), training(range(10)))
    assert (told == "") is may
    assert may or f"{resting} of the 10 sites in that sum are excluded now, expected at least 5" in told


def test_who_was_not_in_the_sum_may_come_or_go() -> None:
    assert fault([*range(5, 10), *range(15, 20)], training(range(10))) == ""
    assert "0 of the 10" in fault(range(20), training(range(10)))


def test_without_an_acknowledged_sum_nobody_knows_what_was_opened() -> None:
    assert "does not know which sum" in fault(range(10, 20), training(None))


def test_an_attempt_after_the_one_whose_sum_is_unknown_does_not_help() -> None:
    assert "does not know which sum" in fault(range(10, 20), training(None), training(range(5)))


def test_reuse_limit_counts_rounds_not_attempts() -> None:
    attempts = training(range(10)), training(range(9))
    assert fault(range(10, 20), *attempts, most=2) == ""
    assert "trainings_per_model is 1" in fault(range(10, 20), *attempts, most=1)
    assert "trainings_per_model is 2" in fault(range(15, 20), *attempts, training(range(10, 20), 2), most=2)


def test_site_excluded_from_second_sum_protects_only_the_first() -> None:
    first, second = training(range(10)), training(range(5, 15), 2)
    assert fault(range(10, 20), first, second) == ""
    assert "5" in fault(range(9, 20), first, second)  # of the second only 5 to 8 sit out
    # Whoever rested in the second round must not come back: then the first sum less the others is theirs.
    assert "are excluded now" in fault(range(5), first, second)


def test_three_sums_can_be_differenced_so_default_is_one_use() -> None:
    """Local checks miss this attack, which needs a server that fakes aborts after unmasking."""
    first, second, third = range(12), range(5), range(5, 11)
    assert fault(second, training(first), most=2) == ""  # as its sites see it, who are in no third
    assert fault(third, training(first), most=2) == ""  # as its sites see it, who were in no second
    rows = [[int(n in summed) for n in range(12)] for summed in (first, second, third)]
    assert fewest_told(rows) == 1  # the twelfth: the first less both others
    usual = SumPolicy().trainings_per_model
    assert all("trainings_per_model is 1" in fault(now, training(first), most=usual) for now in (second, third))


def test_a_policy_allows_one_training_at_least() -> None:
    with pytest.raises(ConfigError, match="trainings_per_model is 0"):
        SumPolicy(trainings_per_model=0)


def fewest_told(rows: list[list[int]]) -> int:
    """The fewest sites in any combination of the rows that is not zero: the most columns that a combination can make
    vanish are those of a set whose rank is one below that of all, by trying all."""
    columns = list(zip(*rows, strict=True))
    whole = rank(columns)
    kept = [
        len(columns) - sum(rank([*chosen, column]) == rank(chosen) for column in columns)
        for count in range(whole)
        for chosen in combinations(columns, count)
    ]
    return min(kept)


def rank(vectors) -> int:
    rows, found = [[Fraction(entry) for entry in vector] for vector in vectors], 0
    for place in range(len(rows[0]) if rows else 0):
        pivot = next((row for row in rows[found:] if row[place]), None)
        if pivot is None:
            continue
        rows.remove(pivot)
        rows.insert(found, pivot)
        for other in range(found + 1, len(rows)):
            factor = rows[other][place] / pivot[place]
            rows[other] = [mine - factor * theirs for mine, theirs in zip(rows[other], pivot, strict=True)]
        found += 1
    return found


@pytest.mark.slow
@settings(max_examples=30)
@given(st.lists(st.integers(0, 4), min_size=7, max_size=7), st.lists(st.integers(1, 9), min_size=20, max_size=20))
def test_no_combination_of_sums_that_pass_is_of_fewer_than_three_honest_sites(sizes, weights) -> None:
    """Whatever the last sum weighs each of its sites with; without colluders, since these know their own.

    Args:
        sizes: how many sites are in the first, the second and the third sum or not: 001, 010, … 111.
    """
    kinds = [kind for kind, size in zip(product((0, 1), repeat=3), (0, *sizes), strict=True) for _ in range(size)][:20]
    rows = [[kind[row] for kind in kinds] for row in range(3)]
    one, two, three = ({place for place, entry in enumerate(row) if entry} for row in rows)
    assume(len(three) >= 3)
    first, second = training(one, colluders=0), training(two, 2, colluders=0)
    assume(not fault(two, first) and not fault(three, first, second))
    rows[-1] = [weight * entry for weight, entry in zip(weights, rows[-1], strict=False)]
    assert fewest_told(rows) >= 3


def test_the_brute_force_finds_what_two_sums_give_away() -> None:
    assert fewest_told([[1, 1, 1, 1, 0], [1, 1, 1, 0, 0]]) == 1
    assert fewest_told([[1, 1, 1, 0, 0, 0], [0, 0, 0, 1, 1, 1]]) == 3
    assert fewest_told([[1, 1, 1, 1], [1, 1, 1, 1]]) == 4
    assert all(fewest_told([list(row)]) == sum(row) for row in product((0, 1), repeat=4) if any(row))
