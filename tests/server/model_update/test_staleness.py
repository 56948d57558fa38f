"""Staleness weights of updates in asynchronous runs, compared with known answers."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.aggregators import rule
from foedus.aggregators.compute.engine import combine
from foedus.aggregators.compute.rows import ArrayRows
from foedus.errors import ConfigError
from foedus.plan import Buffer
from foedus.planning.staleness import discount, staleness_weight
from foedus.planning.validation import validate_plan
from loopback import plan

ASYNCHRONOUS = {"coordinator": "asynchronous", "buffer": {"size": 2}, "cohort": {}}


@pytest.mark.parametrize(
    ("staleness", "delay", "expected"),
    [
        ("constant", 100, 1.0),
        ("polynomial", 0, 1.0),
        ("polynomial", 3, 0.5),
        ("polynomial", 8, 1 / 3),
        ("hinge", 4, 1.0),
        ("hinge", 5, 1 / 11),
        ("hinge", 14, 1 / 101),
    ],
)
def test_the_published_functions(staleness, delay, expected):
    assert staleness_weight(Buffer(size=1, staleness=staleness), delay) == pytest.approx(expected)


def combined(updates_ND, delays_N, staleness="polynomial", name="mean", **parameters):
    """What a buffer of updates comes to under a rule."""
    buffer = Buffer(size=len(updates_ND), staleness=staleness)
    rows, examples_N = ArrayRows(updates_ND), [30, 10, 20, 20, 20][: len(updates_ND)]
    discounts_N = [discount(buffer, delay) for delay in delays_N]
    decision = rule(name, **parameters).decide(rows, examples_N, discounts_N=discounts_N)
    return np.concatenate([row_C for _, row_C in combine(rows, decision.combination)])


UPDATES_ND = np.array([[1.0, 2.0], [5.0, -2.0], [3.0, 6.0]], np.float32)


@pytest.mark.parametrize("weighting", ["uniform", "examples"])
def test_without_delays_the_step_is_that_of_synchronous_fedavg(weighting):
    fedavg = rule("mean", weighting=weighting)(UPDATES_ND, [30, 10, 20]).update_D
    np.testing.assert_allclose(combined(UPDATES_ND, [0, 0, 0], weighting=weighting), fedavg, rtol=1e-6)
    np.testing.assert_allclose(combined(UPDATES_ND, [7, 7, 7], "constant", weighting=weighting), fedavg, rtol=1e-6)


def test_the_sum_is_divided_by_the_number_of_updates():
    # Neither by the number of versions among them, under which it would be 3/2 as long, nor by the sum of the factors.
    expected = (UPDATES_ND[0] + UPDATES_ND[1] / 2 + UPDATES_ND[2] / 2) / 3
    np.testing.assert_allclose(combined(UPDATES_ND, [0, 3, 3], weighting="uniform"), expected, rtol=1e-6)


FIVE_ND = np.array([[1.0, 2.0], [5.0, -2.0], [3.0, 6.0], [2.0, 2.0], [900.0, -900.0]], np.float32)


@pytest.mark.parametrize("name", ["median", "trimmed-mean", "krum", "multi-krum", "geometric-median", "mda"])
def test_a_robust_rule_sees_each_update_as_the_buffer_holds_it(name):
    delays_N = [0, 3, 8, 0, 0]
    scaled_ND = FIVE_ND / np.array([1, 2, 3, 1, 1], np.float32)[:, None]
    expected = rule(name, f=1)(scaled_ND).update_D
    np.testing.assert_allclose(combined(FIVE_ND, delays_N, name=name, f=1), expected, rtol=1e-5)
    assert np.abs(expected).max() < 7


def test_a_bound_is_for_an_update_as_it_was_sent():
    old_ND = np.array([[30.0, 40.0]], np.float32)
    np.testing.assert_allclose(combined(old_ND, [3], clip_norm=5.0), [1.5, 2.0], rtol=1e-6)


def test_fedasync_has_its_share_of_the_new_model():
    buffer = Buffer(size=1, algorithm="fedasync")
    assert [discount(buffer, delay) for delay in (0, 3)] == pytest.approx([0.6, 0.3])
    assert discount(None, 1) == pytest.approx(2**-0.5), "a late update that a synchronous round has kept"


@pytest.mark.parametrize("aggregator", [{}, {"name": "median", "f": 1}, {"name": "median", "f": 1, "pre": ["nnm"]}])
def test_an_asynchronous_plan_is_coherent(aggregator):
    changes = {"buffer": {"size": 4}, "cohort": {"quorum": 3}, "aggregator": aggregator}
    validate_plan(plan(**{**ASYNCHRONOUS, **changes}))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"privacy": {"unit": "site", "noise_multiplier": 1.0}}, "central DP"),
        ({"aggregator": {"name": "fltrust", "reference": "a"}}, "aggregator.reference needs a cohort"),
        ({"aggregator": {"name": "median", "f": 1}}, "may close with 1 updates"),
        ({"cohort": {"quorum": 3}}, "quorum is 3, above buffer.size 2"),
        ({"cohort": {"count": 2}}, "every idle site trains"),
        ({"cohort": {"late": "keep"}}, '"keep" needs a cohort'),
    ],
)
def test_what_hangs_on_one_model_for_all_is_refused(changes, reason):
    with pytest.raises(ConfigError, match=reason):
        validate_plan(plan(**{**ASYNCHRONOUS, **changes}))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"coordinator": "synchronous"}, r'\[buffer\] needs coordinator = "asynchronous"'),
    ],
)
def test_buffer_table_and_coordinator_require_each_other(changes, reason):
    with pytest.raises(ConfigError, match=reason):
        plan(**{**ASYNCHRONOUS, **changes})
