"""The notice that a simulation gives where a site with a budget would make an assumption about equal rows."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

from ..client_sdk.task import Task
from ..client_sdk.tasks.placement import find_torch_task
from ..client_sdk.tasks.survey import find_equal_rows
from ..core.notice import Notice
from ..plan import Plan


def report_equal_rows(plan: Plan, tasks: Mapping[str, Task]) -> list[Notice]:
    """Return a warning for the first site of a private plan whose task leaves open what its equal rows are."""
    if plan.example_privacy is None and plan.evaluation.privacy is None:
        return []
    for site, task in tasks.items():
        count, are_copies = _find_undeclared(task)
        if count:
            assumed = "copies" if are_copies else "patients"
            text = (
                f"At {site}, the measurements of {count:,} of the rows equal those of an earlier row. The simulation "
                "counts them as different patients; if they are copies, their ε is higher than stated. A site with a "
                f'budget assumes {assumed}. Decide with equal_rows="patients" or equal_rows="copies" in the task.'
            )
            return [Notice("equal_rows", text)]
    return []


def _find_undeclared(task: Task) -> tuple[int, bool]:
    torch_task = find_torch_task(task)
    if torch_task is None or torch_task.equal_rows is not None:
        return 0, False
    with suppress(Exception):  # the site's first job reports the error
        return find_equal_rows(torch_task)
    return 0, False
