"""Service for a site's additional machines (``foedus site cluster-agent``): waits for jobs and joins each one."""

from __future__ import annotations

import logging
import secrets
import socket
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch

from ....core.configuration import load, validate_json
from ....core.logs import log_event
from ....errors import ConfigError
from ...config import SiteConfig
from ...storage.home import SiteHome
from ...tasks.entry import require_code
from .agent import run_machine_agent
from .control import ControlStore
from .job_folder import ClusterJob, DumpArchiver, LocalJob, job_folder
from .membership import Machine
from .processes import RANK_COMMAND
from .store import STORE_LOST, is_open, join_store

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5


def default_processes() -> int:
    """Return the number of GPUs, or 1 on a machine without any."""
    return max(1, torch.cuda.device_count())


@dataclass(slots=True)
class SiteMachine:
    """A worker machine, which runs ranks for a site client on another machine.

    Attributes:
        address: ``host:port`` of the client's store (its ``cluster.address``).
        home: A shared or copied site home with the same tasks and task code as the client's.
        processes: Maximum number of ranks on this machine.
        leaving: Returns True to drain the machine and stop serving.
        command: Command line of a rank. The job folder is appended.
    """

    address: str
    home: SiteHome
    processes: int
    leaving: Callable[[], bool]
    command: Sequence[str] = RANK_COMMAND

    def serve(self) -> None:
        """Join jobs until ``leaving`` returns True, reconnecting whenever the client restarts."""
        waiting = False
        while not self.leaving():
            if not is_open(self.address):
                if not waiting:
                    log_event(log, "waiting_for_client", address=self.address)
                waiting = True
            else:
                waiting = False
                with suppress(STORE_LOST):  # the client disconnected
                    self._join_job(ControlStore(join_store(self.address)))
            time.sleep(POLL_SECONDS)

    def _join_job(self, control: ControlStore) -> None:
        if not control.count_jobs() or control.closed:
            return
        job = _read_job(control)
        try:
            local = self._resolve_job(job)
        except ConfigError as error:
            log_event(log, "job_refused", logging.ERROR, error, task=job.task)
            self._wait_for_next_job(control, job)
            return
        machine = Machine(id=secrets.token_hex(8), host=socket.gethostname(), processes=self.processes)
        with job_folder(self.home.cluster / "jobs") as folder:
            written = 0

            def update_job() -> None:
                nonlocal written
                if control.count_jobs() > written:
                    job = _read_job(control)
                    folder.write_job(local.model_copy(update={"job": job}))
                    written = job.number
                    log_event(log, "job_joined", task=job.task, run=job.run, round=job.round)

            archiver = DumpArchiver(folder, self.home.cluster / "dumps", machine.id)
            control.join(machine)
            run_machine_agent(
                control,
                self.address,
                machine,
                folder,
                keep_dumps=archiver,
                leaving=self.leaving,
                update_job=update_job,
                command=self.command,
            )

    def _resolve_job(self, job: ClusterJob) -> LocalJob:
        """Attach the local task entry. Raise ``ConfigError`` if the task is missing or differs from the client's."""
        entry = load(SiteConfig, self.home.config).tasks.get(job.task)
        if entry is None:
            raise ConfigError(
                f"there is no task {job.task!r} in {self.home.config}",
                hint="copy the task's entry from site.toml on the machine that runs 'foedus site up'",
            )
        require_code(entry.entry, self.home.path, job.code_sha256)
        return LocalJob(job=job, entry=entry, base_folder=self.home.path)

    def _wait_for_next_job(self, control: ControlStore, job: ClusterJob) -> None:
        while not (control.closed or self.leaving() or control.count_jobs() > job.number):
            time.sleep(POLL_SECONDS)


def _read_job(control: ControlStore) -> ClusterJob:
    return validate_json(ClusterJob, control.job() or "", "the cluster job from the site's main machine")
