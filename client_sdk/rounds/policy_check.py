"""Whether a site's policy allows an assignment right now; it is read anew each time."""

from __future__ import annotations

from datetime import datetime

from ...core.configuration import load
from ...protos.messages import Assignment, Phase
from ..home import SiteHome
from ..loading import InstalledTask
from ..policy import Policy, PolicyRefusal, WorkRequest, check


def check_assignment(
    home: SiteHome, task: InstalledTask, order: Assignment, rounds_done: int, *, trains: bool
) -> PolicyRefusal | None:
    """The policy's answer to an assignment: None is yes.

    Args:
        home: where the policy is.
        task: the one that the assignment names, as installed.
        order: the assignment.
        rounds_done: in how many rounds of its run the site has trained before.
        trains: False for measuring a model.
    """
    request = WorkRequest(
        task=order.task,
        code_sha256=task.code_sha256,
        cohort_size=order.cohort_size,
        rounds_done=rounds_done,
        rounds=order.rounds,
        local_time=datetime.now().time(),
        trains=trains,
        prepares=order.work.phase is Phase.PREPARE,
        protection=order.protection,
    )
    return check(load(Policy, home.policy), request)
