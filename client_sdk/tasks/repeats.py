"""Refuse private work with a task whose people visibly have several examples, until it names or declines ``person``."""

from __future__ import annotations

from contextlib import suppress

from ..data.people.repeats import refuse_repeats
from ..task import Task
from .placement import find_torch_task


def find_repeats(task: Task, *, held_out: bool) -> str:
    """Call a data function, and return the evidence that the set's people repeat, or "". It must stay at the site."""
    source = find_torch_task(task) or task
    if hasattr(source, "describe_repeats"):
        with suppress(Exception):  # the work that reads the set reports the error
            return str(source.describe_repeats(held_out=held_out))
    return ""


def require_person(task: Task, *, training: bool = True, held_out: bool = True) -> None:
    """Raise ConfigError if people repeat in the ``training`` set, for DP-SGD, or the ``held_out`` set, for metrics."""
    if hasattr(task, "require_person") and (training or held_out):  # a table, whose fix is another
        task.require_person()
    for is_private, is_held_out in ((training, False), (held_out, True)):
        if is_private and (evidence := find_repeats(task, held_out=is_held_out)):
            raise refuse_repeats(task.name, evidence)
