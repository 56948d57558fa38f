"""Describe a task's model for an operator who converts a checkpoint."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

from ...core.logs import log_event
from ...errors import FoedusError
from ...protos.bounds import MAX_SCHEMA_BYTES, printable
from ...protos.messages import TaskSchema
from ..storage.home import SiteHome
from ..task import Task
from ..tasks.interchange.description import describe_task
from .isolation.call import Call, Control
from .isolation.failures import redact_error
from .isolation.site_tasks import SiteTask, call_task, get_name, refresh_task
from .policy_check import check_description
from .task_thread import run_task_code

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class DescribeTask(Call[str]):
    """Return the schema of the task's model as JSON."""

    def perform(self, task: Task, _control: Control) -> str:
        return describe_task(task).to_json()


async def build_schema(home: SiteHome, task: SiteTask, should_stop: Callable[[], bool]) -> TaskSchema:
    """Run the task's code to describe its model if the policy allows that now, or return a refusal."""
    name = get_name(task)
    try:
        task = refresh_task(task)
        if objection := check_description(home, name, task.code_sha256):
            return _refuse(name, objection.reason)
        text = await run_task_code(call_task, task, DescribeTask(), Control(should_stop=should_stop))
    except Exception as error:  # noqa: BLE001  (a task's own code may raise anything, and its message may quote data)
        return _refuse(name, str(error if isinstance(error, FoedusError) else redact_error(error, task=name)))
    if len(text) > MAX_SCHEMA_BYTES:
        return _refuse(name, f"the description has {len(text)} bytes, more than {MAX_SCHEMA_BYTES}")
    log_event(log, "task_described", task=name)
    return TaskSchema(name, text.encode())


def _refuse(task: str, reason: str) -> TaskSchema:
    log_event(log, "task_not_described", task=task, reason=printable(reason))
    return TaskSchema(task, refusal=printable(reason))
