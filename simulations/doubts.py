"""The warning that a simulation gives where a site's review would report the doubts of its rehearsal."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from ..client_sdk.rounds.isolation.call import NO_CONTROL
from ..client_sdk.rounds.task_calls import JobSettings, ListDoubts
from ..client_sdk.task import Task
from ..client_sdk.tasks.placement import find_torch_task
from ..planning.ported_training import TrainingChanges, build_notices, describe_ported, list_changes
from ..planning.resolver import RunSpec
from .inprocess.cohort import make_job
from .notices import log_warnings


def report_doubts(spec: RunSpec, tasks: Mapping[str, Task]) -> RunSpec:
    """Rehearse DP-SGD at the first site, log its doubts, and return the spec with them among its notices."""
    if spec.plan.example_privacy is None:
        return spec
    for torch_task in filter(None, map(find_torch_task, tasks.values())):
        from ..client_sdk.tasks.torch_dp_sgd import TaskDpSgd  # needs PyTorch

        TaskDpSgd(torch_task).begin_run(spec.plan.name)  # simulations share that name, and a site may skip round 1
    site, task = next(iter(tasks.items()))
    doubts: tuple[str, ...] = ()
    with suppress(Exception):  # the site's first job reports the error
        doubts = ListDoubts(JobSettings.from_job(make_job(spec.plan, 1, site))).perform(task, NO_CONTROL)
    if not doubts:
        return spec
    log_warnings(build_notices(TrainingChanges(doubts)))
    (warning,) = build_notices(TrainingChanges(doubts + list_changes(spec.plan, describe_ported(task)).warnings))
    others = [notice for notice in spec.recorded_notices if notice.code != warning.code]
    return replace(spec, recorded_notices=(*others, warning))
