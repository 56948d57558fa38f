"""Job launcher: runs the control store, the local agent and the supervisor for one job or for several in a row."""

from __future__ import annotations

import logging
import secrets
import socket
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from ....core import extensions
from ....core.logs import log_event
from ...config.cluster import ClusterSettings, ParallelLayout
from .agent import run_machine_agent
from .control import ControlStore
from .idle import IdleLock, end_idle_ranks
from .job_folder import DumpArchiver, JobFolder, JobResult, LocalJob, job_folder
from .membership import Machine
from .processes import RANK_COMMAND
from .store import host_store
from .supervisor import Supervisor

log = logging.getLogger(__name__)

# The settings that apply when ranks start. Each job brings the others.
STARTUP_SETTINGS = {
    "address",
    "machines",
    "min_machines",
    "processes_per_machine",
    "collective_timeout_seconds",
    "sbatch",
}


def describe_local_machine(layout: ParallelLayout, settings: ClusterSettings) -> Machine:
    """Describe this machine, offering ``processes_per_machine`` ranks or else an even share of the layout."""
    processes = settings.processes_per_machine or -(-layout.num_ranks // settings.machines)
    return Machine(id=secrets.token_hex(8), host=socket.gethostname(), processes=processes)


class ClusterSession:
    """The control store, the local agent and the supervisor of ranks that run one task's jobs in one layout.

    With ``cluster.sbatch``, the nodes of a Slurm job take the place of the local agent.

    Args:
        first: The first job.
        jobs: The location of the site's job folders. Other ranks that are idle there end first.
        dumps: The location of stack dumps.
        should_stop: Returns True to stop waiting for ``cluster.address`` to resolve.
        command: Command line of a rank. The session's own job folder is appended.

    Raises:
        ConfigError: If the store cannot listen on ``cluster.address``.
    """

    def __init__(
        self, first: LocalJob, jobs: Path, dumps: Path, should_stop: Callable[[], bool], command: Sequence[str]
    ) -> None:
        self.task, self._first, self._num_jobs = first.job.task, first, 0
        settings = first.job.settings
        end_idle_ranks(jobs)  # they may hold the GPUs and the address
        with ExitStack() as resources:
            self._folder = folder = resources.enter_context(job_folder(jobs))
            self.idle_lock = IdleLock(folder.path)
            resources.callback(self.idle_lock.close)
            store, address = host_store(extensions.slurm.choose_address(settings), should_stop)
            self._control = control = ControlStore(store)
            del store  # only the connections may keep the store open
            resources.callback(control.disconnect)
            self._request: extensions.slurm.SlurmRequest | None = None
            if settings.sbatch is None:
                self._supervisor = self._start_agent(resources, address, dumps, command)
            else:
                self._request = extensions.slurm.SlurmRequest(jobs.parent, folder.path, address, command)
                resources.callback(self._request.release)
                resources.callback(control.close)
                self._supervisor = Supervisor(control, None, settings.max_restarts, request=self._request)
            self._resources = resources.pop_all()

    def _start_agent(self, resources: ExitStack, address: str, dumps: Path, command: Sequence[str]) -> Supervisor:
        """Let this machine run ranks, and return their supervisor."""
        control, folder, settings = self._control, self._folder, self._first.job.settings
        agent_control = control.clone()
        resources.callback(agent_control.disconnect)
        machine = describe_local_machine(self._first.job.layout, settings)
        control.join(machine)
        archiver = DumpArchiver(folder, dumps, machine.id)

        def run_agent() -> None:
            try:
                run_machine_agent(agent_control, address, machine, folder, keep_dumps=archiver, command=command)
            except OSError as error:
                log_event(log, "agent_failed", logging.ERROR, error)

        agent = threading.Thread(target=run_agent, name="cluster-agent", daemon=True)
        agent.start()
        resources.callback(agent.join)
        resources.callback(control.close)
        return Supervisor(control, machine, settings.max_restarts, agent.is_alive)

    @property
    def _is_queued(self) -> bool:
        return self._request is not None and self._request.is_pending

    @property
    def is_reusable(self) -> bool:
        """True if all ranks completed the last job, or stopped it in time, or are still in Slurm's queue."""
        return self._supervisor.has_idle_ranks or self._is_queued

    def run(
        self, local: LocalJob, folder: JobFolder, report: Callable[[int], None], should_stop: Callable[[], bool]
    ) -> JobResult | None:
        """Run a job whose files are in ``folder``. See ``Supervisor.run``."""
        self._num_jobs += 1
        job = local.job.model_copy(update={"number": self._num_jobs})

        def publish() -> None:
            self._folder.write_job(local.model_copy(update={"job": job, "files": folder.path.absolute()}))
            if self._request is None:
                self._control.publish_job(job.model_dump_json())
            else:  # other users of the cluster can reach the store, and the nodes can read the file
                self._control.publish_job("")

        return self._supervisor.run(job, folder, publish, report, should_stop)

    def compare(self, local: LocalJob) -> str:
        """Return why a job needs other ranks, or "" if it can run on these."""
        same = _list_startup_inputs(local) == _list_startup_inputs(self._first)
        return "" if same else "the next job has another layout or other settings"

    def find_end_reason(self) -> str:
        """Return why the idle ranks should end, or "" if they can take another job."""
        if self.idle_lock.is_end_requested:
            return "their run is over, or another job needs their devices"
        if self._is_queued:
            return ""
        return "" if self._supervisor.is_intact() else "a rank or a machine has left"

    def close(self) -> None:
        """End the ranks on all machines, and wait for those on this one."""
        self._resources.close()


def launch(
    local: LocalJob,
    folder: JobFolder,
    dumps: Path,
    *,
    report: Callable[[int], None],
    should_stop: Callable[[], bool],
    command: Sequence[str] = RANK_COMMAND,
) -> JobResult | None:
    """Run a job and return its result, or None if it was stopped before any rank started. No rank outlives the call.

    Raises:
        FoedusError: See ``Supervisor.run``.
        ConfigError: If the store cannot listen on ``cluster.address``.
    """
    session = ClusterSession(local, folder.path.parent, dumps, should_stop, command)
    try:
        return session.run(local, folder, report, should_stop)
    finally:
        session.close()


def _list_startup_inputs(local: LocalJob) -> tuple[object, ...]:
    job = local.job
    settings = job.settings.model_dump(include=STARTUP_SETTINGS)
    return job.task, job.code_sha256, job.layout, settings, local.entry, local.base_folder
