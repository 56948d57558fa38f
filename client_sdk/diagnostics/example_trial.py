"""The trial of a task's loss on real examples, when an administrator approves its code or a study."""

from __future__ import annotations

from dataclasses import dataclass

from ..rounds.isolation.call import Call, Control
from ..task import Task
from ..tasks.placement import find_torch_task


@dataclass(frozen=True, slots=True)
class TryExamples(Call[str]):
    """Return a warning if DP-SGD would count many real examples as zero. A server must not even see the duration."""

    limit: int = 200
    seconds: float = 5.0

    def perform(self, task: Task, _control: Control) -> str:
        torch_task = find_torch_task(task)
        if torch_task is None or torch_task.train_function is not None:
            return ""
        if hasattr(task, "ranks"):  # a cluster's model may not fit in this process
            return ""
        from .example_scan import scan_training_set  # imports torch

        scan = scan_training_set(torch_task, torch_task.fresh(), self.seconds, self.limit)
        return scan.describe_dropped() if scan else ""
