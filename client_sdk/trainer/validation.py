"""Validate the counts that a task returns and clean its metrics, before they are stored or sent."""

from __future__ import annotations

import operator
from collections.abc import Collection
from typing import Any

from ...errors import InvalidUpdate, ProtocolError, TaskFailed
from ...metrics.reported import clean_metrics
from ...protos.bounds import MAX_EXAMPLES
from ..task import LocalResult, Measurement


def validate_result(result: LocalResult, keep: Collection[str] = ()) -> LocalResult:
    """Convert a training result's counts and metrics to Python numbers, and drop the metrics that cannot be sent.

    ``keep`` names the metrics besides "loss" that have priority if there are too many.

    Raises:
        InvalidUpdate: a count is invalid.
    """
    try:
        num_examples = _validate_count(result.num_examples, "num_examples")
        num_steps = _validate_count(result.num_steps, "num_steps")
    except ProtocolError as error:
        raise InvalidUpdate(f"invalid training result: {error}") from None
    metrics = clean_metrics(result.metrics, num_examples, keep)
    return LocalResult(
        model=result.model,
        num_examples=num_examples,
        num_steps=num_steps,
        metrics=metrics,
        extras=result.extras,
        update_D=result.update_D,
    )


def validate_measurement(measured: Measurement, keep: Collection[str] = ()) -> Measurement:
    """Convert an evaluation result like ``validate_result``.

    Raises:
        TaskFailed: the count is invalid.
    """
    try:
        num_examples = _validate_count(measured.num_examples, "num_examples")
    except ProtocolError as error:
        raise TaskFailed(f"invalid evaluation result: {error}") from None
    metrics = clean_metrics(measured.metrics, num_examples, keep)
    return Measurement(
        num_examples=num_examples,
        metrics=metrics,
        counts=measured.counts,
        privacy_json=measured.privacy_json,
        omitted=measured.omitted,
    )


def _validate_count(number: Any, name: str) -> int:
    try:
        count = operator.index(number)
    except TypeError:
        raise ProtocolError(f"{name} is {str(number)[:80]}, expected an integer") from None
    if not 0 <= count <= MAX_EXAMPLES:
        raise ProtocolError(f"{name} is {str(count)[:80]}, expected 0 to {MAX_EXAMPLES}")
    return count
