from __future__ import annotations

import random
from typing import Any

import numpy as np
import pytest
from by_definition import combined, geometry, uniform
from foedus.aggregators.rules.bulyan import Bulyan, BulyanSelection
from foedus.aggregators.rules.krum import krum_scores
from foedus.errors import ConfigError, TooFewUpdates
from hypothesis import given
from hypothesis import strategies as st
from robust_vectors import VECTORS


def _chosen(updates_ND: np.ndarray, f: int, theta: int) -> list[int]:
    """One after the other by the definition, with exact scores for whole numbers."""
    left, chosen = list(range(len(updates_ND))), []
    for _ in range(theta):
        neighbours = max(1, len(left) - f - 2)
        scores = {
            i: sum(sorted(float(np.sum((updates_ND[i] - updates_ND[j]) ** 2)) for j in left if j != i)[:neighbours])
            for i in left
        }
        best = min(left, key=lambda i: (scores[i], i))
        chosen.append(best)
        left.remove(best)
    return chosen


@given(st.integers(0, 2), st.integers(0, 4), st.sampled_from(["n-2f-2", "n-2f"]), st.integers(0, 2**32))
def test_updates_are_chosen_one_by_one(f: int, more: int, selections: Any, seed: int) -> None:
    n = 4 * f + 3 + more
    updates_ND = np.random.default_rng(seed).integers(-50, 50, (n, 4)).astype(np.float64)
    theta = n - 2 * f - (2 if selections == "n-2f-2" else 0)
    decision = Bulyan(f, selections).judge(geometry(updates_ND), uniform(n))
    assert decision.selected == tuple(sorted(_chosen(updates_ND, f, theta)))
    around_ND = np.sort(updates_ND[list(decision.selected)], axis=0)
    medians_D, count = np.median(around_ND, axis=0), theta - 2 * f
    for value, median, column_N in zip(combined(decision.combination, updates_ND), medians_D, around_ND.T, strict=True):
        nearest = sorted(column_N, key=lambda entry: (abs(entry - median), entry))[:count]
        assert value == pytest.approx(np.mean(nearest), abs=1e-12)


def test_choosing_all_at_once_is_another_rule() -> None:
    expected = VECTORS["bulyan_oneshot_selection_differs"]
    n, f, theta = expected["n"], expected["f"], expected["n"] - 2 * expected["f"]
    drawn = random.Random(0)
    different = 0
    for _ in range(expected["trials"]):
        updates_ND = np.array([[drawn.gauss(0, 1) for _ in range(expected["d"])] for _ in range(n)])
        seen = geometry(updates_ND)
        one_by_one = Bulyan(f, "n-2f").judge(seen, uniform(n)).selected
        at_once = np.argsort(krum_scores(seen.squared_NN, n - f - 2), kind="stable")[:theta]
        different += set(one_by_one) != set(at_once.tolist())
    assert different > 0.8 * expected["trials"]


def test_as_many_equal_liars_as_expected_are_never_chosen_by_default() -> None:
    published = []
    for seed in range(50):
        updates_ND = np.random.default_rng(seed).standard_normal((11, 5))
        updates_ND[9:] = 3.0
        assert Bulyan(2).judge(geometry(updates_ND), uniform(11)).selected[-1] < 9
        published.append(Bulyan(2, "n-2f").judge(geometry(updates_ND), uniform(11)).selected[-1] >= 9)
    assert all(published)  # the last of seven choices is theirs: both score 0


@pytest.mark.parametrize("selections", ["n-2f-2", "n-2f"])
def test_identical_updates_and_minimum_cohort(selections: Any) -> None:
    decision = Bulyan(1, selections).judge(geometry(np.ones((7, 2))), uniform(7))
    assert decision.selected == tuple(range(3 if selections == "n-2f-2" else 5))
    np.testing.assert_array_equal(combined(decision.combination, np.ones((7, 2))), [1, 1])
    Bulyan(0, selections).judge(geometry(np.eye(3)), uniform(3))
    with pytest.raises(TooFewUpdates, match=r"bulyan needs 7 sites to tolerate 1 Byzantine, got 6"):
        Bulyan(1, selections).judge(geometry(np.ones((6, 2))), uniform(6))


@given(st.integers(0, 2), st.integers(0, 4), st.sampled_from(["n-2f-2", "n-2f"]), st.integers(0, 2**32))
def test_the_selection_by_itself_is_the_plain_mean_of_those_chosen(
    f: int, more: int, selections: Any, seed: int
) -> None:
    n = 4 * f + 3 + more
    updates_ND = np.random.default_rng(seed).integers(-50, 50, (n, 4)).astype(np.float64)
    selection, both = BulyanSelection(f, selections), Bulyan(f, selections)
    chosen = _chosen(updates_ND, f, selection.num_selected(n))
    decision = selection.judge(geometry(updates_ND), uniform(n))
    assert decision.selected == tuple(sorted(chosen)) == both.judge(geometry(updates_ND), uniform(n)).selected
    np.testing.assert_allclose(combined(decision.combination, updates_ND), updates_ND[chosen].mean(axis=0), atol=1e-12)
    assert both.first_stage == selection


def test_one_coordinate_is_held_by_the_second_stage_and_by_nothing_else() -> None:
    """A liar that is honest but in one coordinate, within the spread of all the others together."""
    updates_ND = np.random.default_rng(1).standard_normal((11, 10_000))
    updates_ND[10] = updates_ND[:10].mean(axis=0)
    updates_ND[10, 7] = 90
    seen = geometry(updates_ND)
    assert 10 in Bulyan(2).judge(seen, uniform(11)).selected
    assert abs(combined(Bulyan(2).judge(seen, uniform(11)).combination, updates_ND)[7]) < 3
    assert combined(BulyanSelection(2).judge(seen, uniform(11)).combination, updates_ND)[7] > 15


def test_second_stage_discards_2f_values() -> None:
    rows_ND = np.array([[0.0], [1.0], [2.0], [4.0], [100.0]])
    assert combined(Bulyan(1).second_stage(range(5)), rows_ND) == (1 + 2 + 0) / 3
    assert combined(Bulyan(2).second_stage(range(5)), rows_ND) == 2
    with pytest.raises(TooFewUpdates, match="the second stage of bulyan needs 5 sites to tolerate 2 Byzantine"):
        Bulyan(2).second_stage(range(4))


def test_the_selection_needs_as_many_updates() -> None:
    with pytest.raises(TooFewUpdates, match=r"bulyan-selection needs 7 sites to tolerate 1 Byzantine, got 6"):
        BulyanSelection(1).judge(geometry(np.ones((6, 2))), uniform(6))
    with pytest.raises(ConfigError, match="selections is 'n-f', expected 'n-2f-2' or 'n-2f'"):
        BulyanSelection(1, "n-f")  # type: ignore[arg-type]


def test_an_unknown_number_of_selections_is_refused() -> None:
    with pytest.raises(ConfigError, match="selections is 'n-f', expected 'n-2f-2' or 'n-2f'"):
        Bulyan(1, "n-f")  # type: ignore[arg-type]
