"""Whether a task can use DP-SGD at all. No record is read."""

from __future__ import annotations

from ..task import PrivateTask, Task
from ..tasks.placement import find_torch_task


def describe_non_private(task: Task) -> str:
    """Return what a task is if it cannot use DP-SGD, such as "a Flower client", or ""."""
    torch_task = find_torch_task(task)
    if torch_task is not None and torch_task.train_function is not None:
        return "a task with its own train_function"
    if not isinstance(task, PrivateTask):
        return "a task with its own training code"
    if hasattr(task, "describe_ported") and task.describe_ported().has_own_loop:
        return "a Flower client"
    return ""
