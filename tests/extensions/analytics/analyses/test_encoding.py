import math

import numpy as np
import pytest
from foedus.errors import InvalidUpdate
from foedus.extensions.analytics.analyses.encoding import MAX_REAL, count_counters, decode_sums, encode_sums
from foedus.extensions.analytics.analyses.method import Sums
from foedus.extensions.analytics.shape import MAX_STEPS


def test_reals_of_any_magnitude_add_up():
    rng = np.random.default_rng(0)
    reals = rng.normal(size=(7, 500)) * 10.0 ** rng.integers(-12, 23, 500)
    reals[:, :2] = MAX_REAL, -MAX_REAL
    counters = np.array([encode_sums(Sums(counts=np.array([3, -MAX_STEPS]), reals=row)) for row in reals])
    assert counters.shape[1] == count_counters(2, 500)
    assert np.abs(counters).max() <= MAX_STEPS
    total = decode_sums(counters.sum(axis=0), 2)
    assert total.counts.tolist() == [21, -7 * MAX_STEPS]
    np.testing.assert_allclose(total.reals, [math.fsum(column) for column in reals.T], rtol=1e-15, atol=2e-19)


def test_the_digits_do_not_show_how_a_total_is_divided():
    def add(*values):
        return sum(encode_sums(Sums(reals=np.full(4000, value))) for value in values)[1:].reshape(4000, -1)

    # The second digit has the weight 2^-40, and only the first pair has a carry into it.
    for other in add(2.0**-41, 2.0**-41), add(2.0**-40, 0.0):
        for place in range(1, other.shape[1]):
            digit = other[:, place] if place == other.shape[1] - 1 else other[:, place] >> 24
            assert digit.std() > 2**23
            assert abs((digit % 2).mean() - 0.5) < 0.06


@pytest.mark.parametrize("value", [math.inf, math.nan, 2 * MAX_REAL])
def test_one_value_out_of_range_voids_the_reals(value):
    total = decode_sums(sum(encode_sums(Sums(reals=np.array([1.0, last]))) for last in (value, 2.0)), 0)
    assert np.isnan(total.reals).all()


def test_a_count_that_could_overflow_is_refused():
    with pytest.raises(InvalidUpdate, match="too large"):
        encode_sums(Sums(counts=np.array([MAX_STEPS + 1])))
