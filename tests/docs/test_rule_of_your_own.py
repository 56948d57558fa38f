"""The custom aggregation rule in docs/design/extending.md runs as shown."""

import re
from pathlib import Path

import numpy as np
from foedus.aggregators.aggregator import Aggregator

PAGE = Path(__file__).parents[2] / "docs" / "design" / "extending.md"


def test_the_rule_on_the_page_runs():
    (block,) = re.findall(r'title="nearest.py"\n(.*?)```', PAGE.read_text(encoding="utf-8"), re.S)
    names = {}
    exec(block, names)  # noqa: S102  (our own page)
    result = Aggregator("nearest", names["Nearest"](1))(np.array([[3.0, 4.0], [1.0, 0.0], [2.0, 2.0]]))
    assert (result.selected, result.rejected) == ((1,), (0, 2))
    np.testing.assert_array_equal(result.update_D, [1, 0])
