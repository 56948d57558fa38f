import numpy as np
import pytest
from foedus.client_sdk.task import LocalResult, Measurement
from foedus.client_sdk.trainer.validation import validate_measurement, validate_result
from foedus.errors import InvalidUpdate, TaskFailed
from foedus.protos.bounds import MAX_EXAMPLES


def result(**changes):
    return LocalResult(**{"model": None, "num_examples": 10, "num_steps": 3, "metrics": {"loss": 0.5}, **changes})


def test_an_unusable_metric_costs_nothing_else():
    metrics = {"train/loss": 0.5, "auc": float("nan"), "confusion": np.eye(2), "note": "fine"}
    checked = validate_result(result(metrics=metrics))
    assert (checked.num_examples, checked.num_steps, checked.metrics) == (10, 3, {"train/loss": 0.5})
    assert validate_measurement(Measurement(num_examples=1, metrics=metrics)).metrics == {"train/loss": 0.5}


@pytest.mark.parametrize("number", [-1, MAX_EXAMPLES + 1, 2.0, float("nan"), "3", None, 10**400])
@pytest.mark.parametrize("field", ["num_examples", "num_steps"])
def test_counts_that_are_none(number, field):
    with pytest.raises(InvalidUpdate, match=field):
        validate_result(result(**{field: number}))
    if field == "num_examples":
        with pytest.raises(TaskFailed, match=field):
            validate_measurement(Measurement(num_examples=number, metrics={}))


@pytest.mark.parametrize("number", [0, 7, MAX_EXAMPLES])
def test_numbers_of_other_libraries_become_pythons(number):
    checked = validate_result(result(num_examples=np.int64(number), metrics={"loss": np.float32(0.5)}))
    assert (checked.num_examples, checked.metrics) == (number, {"loss": 0.5})
    assert (type(checked.num_examples), type(checked.metrics["loss"])) == (int, float)
    measured = validate_measurement(Measurement(num_examples=np.int64(number), metrics={"auc": np.float64(0.25)}))
    assert (type(measured.num_examples), measured.metrics) == (int, {"auc": 0.25})
