"""Conversion of what tasks return as metrics, and their display."""

import enum
import json
import math

import numpy as np
import pandas as pd
import pytest
import torch
from foedus.core.output import format_metrics
from foedus.metrics import reported as metrics
from foedus.metrics.reported import MAX_METRICS, clean_metrics, limit_metrics
from hypothesis import given
from hypothesis import strategies as st


class Organ(enum.Enum):
    LIVER = 1


class Broken:
    def __float__(self):
        raise RuntimeError("patient 7")


@pytest.fixture(autouse=True)
def no_earlier_warnings(monkeypatch):
    monkeypatch.setattr(metrics, "_warned", {})


KEPT = {
    "names": ({"train/loss": 1, "Dice (liver)": 2, "精度": 3, "a\n<b>": 4}, None),
    "scalars": (
        {"a": torch.tensor(0.5, requires_grad=True), "b": np.array([[2]]), "c": True, "d": "0.25", "e": [1.5]},
        {"a": 0.5, "b": 2, "c": 1, "d": 0.25, "e": 1.5},
    ),
    "bfloat16": ({"a": torch.tensor([0.5, 1], dtype=torch.bfloat16)}, {"a[0 of 2]": 0.5, "a[1 of 2]": 1}),
    "absent class": ({"a": np.array([0.5, np.nan, 1])}, {"a[0 of 3]": 0.5, "a[2 of 3]": 1}),
    "masked class": ({"a": np.ma.array([0.5, 0], mask=[0, 1])}, {"a[0 of 2]": 0.5}),
    "list": ({"a": [torch.tensor(0.5), None, 1]}, {"a[0 of 3]": 0.5, "a[2 of 3]": 1}),
    "nested": ({"val": {"dice": {"liver": 0.5}, "bad": None}}, {"val/dice/liver": 0.5}),
    "series": ({"dice": pd.Series({"liver": 0.5, "lung": 1})}, {"dice/liver": 0.5, "dice/lung": 1}),
    "keys": ({np.int64(3): 1, 0.5: 2, Organ.LIVER: 3, ("a", 1): 4}, {"3": 1, "0.5": 2, "LIVER": 3, "a/1": 4}),
    "clash": ({"a": {"b": 1}, "a/b": 2}, {"a/b": 2}),
    "nothing": (None, {}),
    "no mapping": (0.5, {}),
}


@pytest.mark.parametrize(("given", "expected"), KEPT.values(), ids=KEPT)
def test_usable_metrics_become_python_floats(given, expected):
    cleaned = clean_metrics(given, 50)
    assert cleaned == (given if expected is None else expected)
    assert all(type(name) is str and type(value) is float for name, value in cleaned.items())


DROPPED = {
    "nan": math.nan,
    "infinite": -math.inf,
    "none": None,
    "masked": np.ma.masked,
    "huge": 10**400,
    "text": "patient 7",
    "complex": np.complex64(1j),
    "broken": Broken(),
    "matrix": np.eye(2),
    "nested lists": [[1.0, 0.0], [0.0, 1.0]],
    "ragged": [0.5, [1.0, 2.0]],
    "table": pd.DataFrame(np.eye(2)),
    "counts": torch.tensor([3, 4]),
    "labelled counts": pd.Series({"a": 3, "b": 4}),
    "per example": np.linspace(0, 1, 50),
    "long": np.zeros(10_000),
    "empty": [],
}


@pytest.mark.parametrize("value", DROPPED.values(), ids=DROPPED)
def test_an_unusable_value_is_dropped_and_logged_once_without_its_content(value, caplog):
    for _ in range(3):
        assert clean_metrics({"odd": value, "loss": 0.5}, 50) == {"loss": 0.5}
    (message,) = caplog.messages
    assert "'odd'" in message
    assert "patient" not in message


@pytest.mark.parametrize("name", ["", "a" * 129, "\ud800", None, object()])
def test_an_unusable_name_is_dropped(name, caplog):
    assert clean_metrics({name: 1.0, "loss": 0.5}) == {"loss": 0.5}
    assert len(caplog.messages) == 1


def test_a_mapping_that_contains_itself_ends():
    values = {"loss": 0.5}
    values |= dict.fromkeys("ab", values)
    assert clean_metrics(values)["loss"] == 0.5


LEAVES = st.none() | st.floats() | st.integers() | st.text(max_size=3) | st.binary(max_size=3)


@pytest.mark.slow
@given(st.dictionaries(LEAVES, st.recursive(LEAVES, lambda x: st.lists(x) | st.dictionaries(LEAVES, x), max_leaves=8)))
def test_any_result_can_be_sent_and_keeps_the_loss(values):
    cleaned = clean_metrics(values | {"loss": 0.5})
    assert cleaned["loss"] == 0.5
    assert json.loads(json.dumps(cleaned, allow_nan=False, ensure_ascii=False).encode()) == cleaned
    assert clean_metrics(cleaned) == cleaned


def test_the_limit_spares_the_loss_and_the_plans_metric_whatever_the_order(caplog):
    values = {f"a{number}": 0.0 for number in range(3 * MAX_METRICS)} | {"loss": 1.0, "z/z": 2.0}
    cleaned = clean_metrics(values, keep=["z/z"])
    assert (len(cleaned), cleaned["loss"], cleaned["z/z"]) == (MAX_METRICS, 1, 2)
    assert clean_metrics(dict(reversed(values.items())), keep=["z/z"]) == cleaned
    assert len(caplog.text) < 1000


def test_one_site_cannot_crowd_out_the_metrics_of_the_others():
    values = {f"a{number}": 0.0 for number in range(MAX_METRICS)} | {"z": 1.0}
    assert "z" in limit_metrics(values, num_sites=dict.fromkeys(values, 1) | {"z": 2})


def test_a_line_of_metrics_is_short_and_unambiguous():
    values = {f"a{number}": 0.0 for number in range(500)} | {"loss": 1.0, "z \x1b[2J": 2.0}
    assert format_metrics(values, "z \x1b[2J") == r'a0=0 a1=0 a10=0 a100=0 loss=1 "z \u001b[2J"=2 (+496 more)'
