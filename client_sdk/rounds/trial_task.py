"""Replace a site's task with one that has only synthetic records, for a trial run."""

from __future__ import annotations

from dataclasses import replace

from ...errors import TaskFailed
from ..config.data_rules import Imitation
from ..task import Task
from ..tasks.placement import find_torch_task


def make_trial_task(task: Task, noise: float) -> Task:
    """Return the task with synthetic datasets, on the same device or cluster. See ``Imitation`` for ``noise``.

    Raises:
        TaskFailed: The task's own code gets its records, so foedus cannot replace them.
    """
    if (found := find_torch_task(task)) is not None and found.train_function is None:
        from ..cluster.elastic.pool import RankPool
        from ..cluster.task import ClusterTask
        from ..tasks.synthetic_records import SyntheticRecords
        from ..training.loading import CPU

        if found is task:
            return SyntheticRecords(found, Imitation(noise)).build_task()
        if isinstance(task, ClusterTask):  # its model may not fit one GPU
            records = SyntheticRecords(found, Imitation(noise), CPU)
            return replace(task, task=records.build_task(), imitate=records.choose, ranks=RankPool())
    raise TaskFailed(
        f"task {task.name!r} cannot have a trial run, which needs a TorchTask without a train_function",
        hint="simulate the plan, and ask the sites for their objections with --dry-run",
    )
