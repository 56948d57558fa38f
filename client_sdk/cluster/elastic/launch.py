"""From a job to its result: the store, this machine's agent and the supervisor, for as long as the job takes."""

from __future__ import annotations

import logging
import secrets
import socket
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from ....core.logs import log_event
from ...cluster_settings import ClusterSettings, ParallelLayout
from .agent import run_machine_agent
from .control import ControlStore
from .job_folder import DumpArchiver, JobFolder, JobResult, LocalJob
from .membership import Machine
from .processes import RANK_COMMAND
from .store import host_store
from .supervisor import Supervisor

log = logging.getLogger(__name__)


def describe_local_machine(layout: ParallelLayout, settings: ClusterSettings) -> Machine:
    """What this machine offers: as many processes as it is set to, or its part of the layout's."""
    processes = settings.processes_per_machine or -(-layout.num_ranks // settings.machines)
    return Machine(id=secrets.token_hex(8), host=socket.gethostname(), processes=processes)


def launch(
    local: LocalJob,
    folder: JobFolder,
    dumps: Path,
    *,
    report: Callable[[int], None],
    should_stop: Callable[[], bool],
    command: Sequence[str] = RANK_COMMAND,
) -> JobResult | None:
    """Train or evaluate in as many processes as the job's layout says; all of them are gone when this returns.

    The result lies in ``folder``. None: the job was stopped before any rank was started.

    Raises:
        FoedusError: as ``Supervisor.run``.
        ConfigError: the store cannot listen at its address.
    """
    job = local.job
    store, address = host_store(job.settings.address)
    control = ControlStore(store)
    del store  # it is the connections that keep it open
    watching, acting = control.clone(), control.clone()
    own = describe_local_machine(job.layout, job.settings)
    folder.write_job(local)
    control.publish_job(job.model_dump_json())
    control.join(own)
    keep = DumpArchiver(folder, dumps, f"{job.kind}-{secrets.token_hex(4)}")

    def run_agent() -> None:
        try:
            run_machine_agent(acting, address, own, folder, keep_dumps=keep, command=command)
        except OSError as error:
            log_event(log, "agent_failed", logging.ERROR, error)

    agent = threading.Thread(target=run_agent, name="cluster-agent")
    agent.start()
    try:
        return Supervisor(watching, own, job, folder, report, should_stop, agent.is_alive).run()
    finally:
        control.close()
        agent.join()
        for connection in (control, watching, acting):
            connection.disconnect()
