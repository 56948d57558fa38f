"""Validate the counts and metrics that a task returns, before they are stored or sent."""

from __future__ import annotations

import operator
from collections.abc import Mapping
from typing import Any

from ...errors import InvalidUpdate, ProtocolError, TaskFailed
from ...protos.bounds import MAX_EXAMPLES, require_metrics
from ..task import LocalResult, Measurement


def validate_result(result: LocalResult) -> LocalResult:
    """Convert a training result's counts and metrics to Python numbers.

    Raises:
        InvalidUpdate: a value is invalid.
    """
    try:
        return LocalResult(
            model=result.model,
            num_examples=_validate_count(result.num_examples, "num_examples"),
            num_steps=_validate_count(result.num_steps, "num_steps"),
            metrics=_validate_metrics(result.metrics),
        )
    except ProtocolError as error:
        raise InvalidUpdate(f"invalid training result: {error}") from None


def validate_measurement(measured: Measurement) -> Measurement:
    """Convert an evaluation result's count and metrics to Python numbers.

    Raises:
        TaskFailed: a value is invalid.
    """
    try:
        return Measurement(
            num_examples=_validate_count(measured.num_examples, "num_examples"),
            metrics=_validate_metrics(measured.metrics),
        )
    except ProtocolError as error:
        raise TaskFailed(f"invalid evaluation result: {error}") from None


def _validate_count(number: Any, name: str) -> int:
    try:
        count = operator.index(number)
    except TypeError:
        raise ProtocolError(f"{name} is {str(number)[:80]}, expected an integer") from None
    if not 0 <= count <= MAX_EXAMPLES:
        raise ProtocolError(f"{name} is {str(count)[:80]}, expected 0 to {MAX_EXAMPLES}")
    return count


def _validate_metrics(values: Mapping[Any, Any]) -> dict[str, float]:
    plain: dict[str, float] = {}
    for name, value in values.items():
        if not isinstance(name, str):
            raise ProtocolError(f"a metric's name is {str(name)[:80]}, expected text")
        try:
            plain[name] = float(value)
        except (TypeError, ValueError, OverflowError):
            raise ProtocolError(f"metric {name[:80]!r} is {str(value)[:80]}, expected a finite number") from None
    return require_metrics(plain)
