import numpy as np
import pytest
from foedus.core.configuration import validate
from foedus.errors import ConfigError
from foedus.extensions.analytics.counters import decode, encode, num_records
from foedus.extensions.analytics.query import Query

MESSY = [1.5, "2,5", None, " Yes", "yes", "YES ", True, "1", 1.0, "", -7, float("nan"), float("inf"), "Müller", [1, 2]]


def make_query(**profile):
    question = {"kind": "profile", "column": "x", **profile}
    return validate(
        Query, {"name": "p", "question": question, "noise": {"multiplier": 1}, "withhold_below": 0}, "query"
    )


def test_cells_are_counted_as_missing_number_or_text():
    query = make_query(edges=[0, 1.25])
    (answer,) = decode(query, encode(query, {"x": MESSY}))
    counts = {one.label: one.value for one in answer.estimates}
    assert counts == {"missing": 3, "[-inf, 0)": 1, "[0, 1.25)": 3, "[1.25, inf)": 2, "#0": 6}
    assert num_records(query, encode(query, {"x": [None] * 9})) == (9,)  # so min_records reveals nothing of the column


@pytest.mark.parametrize("profile", [{"buckets": 64}, {"edges": [0, 2]}, {"edges": [1], "buckets": 3}])
def test_removing_any_cell_changes_one_counter_by_one(profile):
    query = make_query(**profile)
    for row in range(len(MESSY)):
        change = encode(query, {"x": MESSY}) - encode(query, {"x": MESSY[:row] + MESSY[row + 1 :]})
        assert np.abs(change).sum() == query.l2_sensitivity == 1


def test_buckets_do_not_depend_on_how_the_column_was_read():
    query = make_query(buckets=4096)
    expected = encode(query, {"x": np.array([0.0, 1.0, 1.0, np.nan])})
    assert np.count_nonzero(expected) == 3
    for column in (["0", "1.0", " 1", ""], [False, True, "TRUE", None], [-0.0, 1, np.int8(1), None]):
        np.testing.assert_array_equal(encode(query, {"x": column}), expected)


def test_exact_profile_is_refused():
    with pytest.raises(ConfigError, match="noise"):
        validate(Query, {"name": "p", "question": {"kind": "profile", "column": "x"}}, "query")
