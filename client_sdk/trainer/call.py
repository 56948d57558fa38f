"""Calls into task code, and their conversion to JSON for a worker process."""

from __future__ import annotations

import importlib
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache
from typing import Any, Generic, TypeVar, get_type_hints

from pydantic import TypeAdapter

from ..config.data_rules import NO_RULES, DataRules
from ..data.cache import DataScope
from ..task import Task, never_stop, no_check, no_report

R = TypeVar("R")

DEFAULT_HANG_SECONDS = 120.0


class Interrupted(Exception):
    """Raised inside a cancelled job, including in task code. The job's checkpoint is kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Control:
    """Progress and cancellation of a call.

    Attributes:
        report: Receives the number of completed steps. Raises ``Interrupted`` after a cancellation.
        check: Called regularly during a pass over the data. Raises ``Interrupted`` after a cancellation.
        should_stop: Returns True after a cancellation.
        hang_seconds: A worker that is idle and uses none of these callbacks for this long counts as hung.
        labels: The class names of the run, which a worker receives with the call.
        base_state: Likewise, the fingerprints of the run's frozen base.
        rules: Likewise, the site's rules for the task's data.
        scope: The calls with which this one shares the task's data. Defaults to the enclosing scope.
        report_setup: Called while a worker computes in silence before its first step, as when it loads the data.
        is_review: Keeps the call away from the worker that holds a run's cache.
    """

    report: Callable[[int], None] = no_report
    check: Callable[[], None] = no_check
    should_stop: Callable[[], bool] = never_stop
    hang_seconds: float = DEFAULT_HANG_SECONDS
    labels: tuple[str, ...] = ()
    base_state: str = ""
    rules: DataRules = NO_RULES
    scope: DataScope | None = None
    report_setup: Callable[[], None] = no_check
    is_review: bool = False


class Call(ABC, Generic[R]):
    """A request to run task code. Subclasses are dataclasses whose fields and result convert to JSON."""

    activity = "checking the task"  # for the site's log, if the call takes long

    @abstractmethod
    def perform(self, task: Task, control: Control) -> R:
        """Run the code in the process that holds ``task``."""


class Load(Call[R]):
    """The call that gives a worker its task."""

    @abstractmethod
    def load(self) -> Task:
        """Import the task. The worker then calls ``perform`` with it."""


NO_CONTROL = Control()


def encode_call(call: Call[Any]) -> dict[str, Any]:
    """Convert a call to JSON values."""
    kind = type(call)
    return {"module": kind.__module__, "class": kind.__name__, "fields": _adapter(kind).dump_json(call).decode()}


def decode_call(message: dict[str, Any]) -> Call[Any]:
    """Rebuild a call. Only a worker does this, with messages from its own site."""
    kind = getattr(importlib.import_module(message["module"]), message["class"])
    call: Call[Any] = _adapter(kind).validate_json(message["fields"])
    return call


def encode_result(call: Call[R], result: R) -> str:
    """Convert a call's result to JSON."""
    return _result_adapter(type(call)).dump_json(result).decode()


def decode_result(call: Call[R], text: str) -> R:
    """Validate JSON as the result type of ``call``."""
    result: R = _result_adapter(type(call)).validate_json(text)
    return result


_adapter: Callable[[type], TypeAdapter[Any]] = cache(TypeAdapter)


def _find_result_adapter(kind: Any) -> TypeAdapter[Any]:
    return TypeAdapter(get_type_hints(kind.perform)["return"])


_result_adapter: Callable[[type], TypeAdapter[Any]] = cache(_find_result_adapter)
