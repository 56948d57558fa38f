"""Another machine of a site: it waits for jobs of the client and takes its part in each."""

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
from ...home import SiteHome
from ...task_source import require_code
from .agent import run_machine_agent
from .control import ControlStore
from .job_folder import ClusterJob, DumpArchiver, LocalJob, job_folder
from .membership import Machine
from .processes import RANK_COMMAND
from .store import STORE_LOST, is_open, join_store

log = logging.getLogger(__name__)

POLL_SECONDS = 0.5


def default_processes() -> int:
    """One rank for each GPU; one on a machine without."""
    return max(1, torch.cuda.device_count())


@dataclass(slots=True)
class SiteMachine:
    """One machine besides the client's.

    Attributes:
        address: ``host:port`` of the client's store, as ``cluster.address`` in its ``site.toml`` says.
        home: holds a ``site.toml`` with the same tasks, whose code is the same; a shared folder or a copy.
        processes: how many ranks may run here.
        leaving: once true, the machine takes its leave.
        command: what a rank runs, with the job's folder behind it.
    """

    address: str
    home: SiteHome
    processes: int
    leaving: Callable[[], bool]
    command: Sequence[str] = RANK_COMMAND

    def serve(self) -> None:
        """Take part in one job after the other until ``leaving``. The client may come and go."""
        waiting = False
        while not self.leaving():
            if not is_open(self.address):
                if not waiting:
                    log_event(log, "waiting_for_client", address=self.address)
                waiting = True
            else:
                waiting = False
                with suppress(STORE_LOST):  # the client has gone again
                    self._take_part(ControlStore(join_store(self.address)))
            time.sleep(POLL_SECONDS)

    def _take_part(self, control: ControlStore) -> None:
        text = control.job()
        if text is None or control.closed:
            return
        job = validate_json(ClusterJob, text, "the client's job")
        try:
            local = self._local(job)
        except ConfigError as error:
            log_event(log, "job_refused", logging.ERROR, error, task=job.task)
            self._until_closed(control)
            return
        machine = Machine(id=secrets.token_hex(8), host=socket.gethostname(), processes=self.processes)
        with job_folder(self.home.cluster / "jobs") as folder:
            folder.write_job(local)
            keep = DumpArchiver(folder, self.home.cluster / "dumps", f"{job.kind}-{machine.id}")
            control.join(machine)
            log_event(log, "job_joined", task=job.task, run=job.run, round=job.round)
            run_machine_agent(
                control, self.address, machine, folder, keep_dumps=keep, leaving=self.leaving, command=self.command
            )

    def _local(self, job: ClusterJob) -> LocalJob:
        """The job with this machine's own entry for its task.

        Raises:
            ConfigError: the task is not installed here, or its code is another than the client's.
        """
        entry = load(SiteConfig, self.home.config).tasks.get(job.task)
        if entry is None:
            raise ConfigError(
                f"there is no task {job.task!r} in {self.home.config}", hint="install it as at the client"
            )
        require_code(entry.entry, self.home.path, job.code_sha256)
        return LocalJob(job=job, entry=entry, base_folder=self.home.path)

    def _until_closed(self, control: ControlStore) -> None:
        while not (control.closed or self.leaving()):
            time.sleep(POLL_SECONDS)
