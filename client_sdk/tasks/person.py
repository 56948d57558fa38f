"""A task's statement of what identifies a person. A site with a budget needs it, and never guesses it from the data."""

from __future__ import annotations

from typing import Any

from ..task import Task
from .placement import find_torch_task

_UNSTATED = "does not say what identifies a person, which a site with a privacy budget must know"
TASK_REFUSAL = (
    f'the task {_UNSTATED}: give it person="COLUMN" with the ID of each example\'s patient, or person=False if each '
    "example is a different person"
)
TABLE_REFUSAL = (
    f"the table {_UNSTATED}: add it with --person COLUMN, the column of patient IDs, or with --person none if each row "
    "is a different person"
)
RECORDS_REFUSAL = (
    f"[records] in site.toml {_UNSTATED}: set person to the column of patient IDs, or person = false if each record is "
    "a different person"
)


def get_person(task: Task) -> Any:
    """Return a task's ``person``, which is False if each record is one, and None if it is not stated.

    A task without that argument has chosen its unit in its own code, as with ``evaluate_people``.
    """
    source = find_torch_task(task) or task
    if getattr(source, "declines_person", False):
        return False
    return source.person if hasattr(source, "person") else getattr(source, "privacy_unit", "") == "person"


def find_refusal(task: Task) -> str:
    """Return why a site with a budget refuses a task's private work, with the fix, or "". No record is read."""
    return "" if get_person(task) is not None else getattr(task, "person_refusal", TASK_REFUSAL)


def describe_person(person: Any) -> str:
    """Return the sentence with which an approval shows the ``person`` of a task or a table."""
    if person is None:
        return "What identifies a person is not stated."
    if person is False:
        return "Each record is declared to be a different person."
    if isinstance(person, str):
        return f"“{person}” identifies a person."
    return f"Field {person} identifies a person." if type(person) is int else "The task's code identifies each person."
