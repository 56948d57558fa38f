"""Rank heartbeat: reports progress, receives stop requests and exits the rank if the client disappears.

The client is the process that launched the job. A generation is one launch of all ranks, ended by a restart.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import torch

from ....core.supervision.stacks import dump_stacks_on_signal
from .control import ControlStore, StopMode
from .job_folder import JobFolder
from .processes import RankEnv
from .store import STORE_LOST

POLL_SECONDS = 0.2
EXIT_ORPHANED = 75  # exit status (EX_TEMPFAIL) of a rank whose client or generation is gone


def write_stacks_on_request(path: Path) -> None:
    """Dump all thread stacks to ``path`` when the agent asks for them."""
    dump_stacks_on_signal(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600))


def write_collectives(folder: JobFolder, rank: int) -> None:
    """Dump the Flight Recorders. NCCL has a separate one, which exists only in CUDA builds of torch."""
    for name, nccl in (("_dump_fr_trace_json", False), ("_dump_nccl_trace_json", True)):
        if dump := getattr(torch._C._distributed_c10d, name, None):
            with suppress(OSError):
                folder.collectives(rank, nccl=nccl).write_bytes(dump())


@dataclass(slots=True)
class RankHeartbeat:
    """A background thread that polls the control store, so that training steps never wait for it.

    Attributes:
        steps: Completed steps, which rank 0 reports to the client. None outside the training loop.
        has_stepped: The current job has completed a step in this process.
        stop_mode: The requested stop mode, if any. SIGTERM requests "save".
        terminated: The rank has received SIGTERM, and exits after its job.
    """

    control: ControlStore
    env: RankEnv
    folder: JobFolder
    steps: int | None = None
    has_stepped: bool = False
    stop_mode: StopMode | None = None
    terminated: bool = False
    _job: int = field(default=0, init=False)
    _lock: threading.Lock = field(default_factory=threading.Lock, init=False)
    _reported_steps: int | None = field(default=None, init=False)
    _collectives_written: bool = field(default=False, init=False)

    def start(self) -> None:
        """Start polling, and treat SIGTERM (such as a spot preemption notice) as a request to checkpoint."""
        signal.signal(signal.SIGTERM, lambda *_: self._terminate())
        threading.Thread(target=self._poll, name="heartbeat", daemon=True).start()

    def begin_job(self, number: int) -> None:
        """Forget the progress and the stop request of the previous job."""
        with self._lock:
            self._job, self.has_stepped = number, False
            self.steps = self._reported_steps = self.stop_mode = None
            if self.terminated:
                self.stop_mode = "save"

    def report(self, steps: int | None) -> None:
        """Record the number of completed steps, or None after the last step."""
        self.steps = steps
        self.has_stepped |= bool(steps)

    def should_stop(self) -> bool:
        """Return True if a stop was requested. Ranks see the request at different times and must agree on it."""
        return self.stop_mode is not None

    def _terminate(self) -> None:
        self.terminated, self.stop_mode = True, "save"

    def _poll(self) -> None:
        generation = self.env.generation
        while True:
            try:
                if self.control.is_over(generation):
                    os._exit(EXIT_ORPHANED)
                with self._lock:
                    self.stop_mode = self.control.read_stop_request(generation, self._job) or self.stop_mode
                    if self.env.rank == 0 and self.steps != self._reported_steps:
                        self._reported_steps = self.steps
                        self.control.report(generation, self._job, self._reported_steps)
                if not self._collectives_written and self.control.is_dump_requested(generation):
                    self._collectives_written = True
                    write_collectives(self.folder, self.env.rank)
            except STORE_LOST:
                os._exit(EXIT_ORPHANED)
            time.sleep(POLL_SECONDS)
