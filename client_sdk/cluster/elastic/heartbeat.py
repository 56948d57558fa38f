"""A rank's tie to its client: it tells how far it is, hears when to stop, and goes when the client is gone."""

from __future__ import annotations

import ctypes
import faulthandler
import os
import signal
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import torch

from .control import ControlStore, StopMode
from .job_folder import JobFolder
from .processes import RankEnv
from .store import STORE_LOST

POLL_SECONDS = 0.2
EXIT_ORPHANED = 75  # exit status (EX_TEMPFAIL) of a rank whose client or generation is gone

_PR_SET_PDEATHSIG = 1


def exit_with_parent(parent: int) -> None:
    """Let the kernel kill this process when the one that started it ends, in whatever way. Linux alone has this."""
    if hasattr(ctypes.CDLL(None), "prctl"):
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(EXIT_ORPHANED)


def write_stacks_on_request(path: Path) -> None:
    """On SIGUSR1, write every thread's stack to ``path``, wherever the interpreter is stuck."""
    file = path.open("a")  # kept open: a handler in C writes to its descriptor
    faulthandler.register(signal.SIGUSR1, file=file, all_threads=True)


@dataclass(slots=True)
class RankHeartbeat:
    """Watches the store in a thread of its own, so that a training step costs nothing for it.

    Attributes:
        steps: how far training is, told to the client by rank 0; None before the first and after the last.
        order: what was asked of the ranks; SIGTERM asks for "save".
    """

    control: ControlStore
    place: RankEnv
    folder: JobFolder
    steps: int | None = None
    stop_mode: StopMode | None = None
    _told: int | None = field(default=None, init=False)
    _collectives_written: bool = field(default=False, init=False)

    def start(self) -> None:
        """Begin to watch; from now on SIGTERM asks for a checkpoint, as a spot notice does."""
        signal.signal(signal.SIGTERM, lambda *_: self._ask("save"))
        threading.Thread(target=self._watch, name="lifeline", daemon=True).start()

    def report(self, steps: int | None) -> None:
        """Note how many steps are done; None after the last."""
        self.steps = steps

    def should_stop(self) -> bool:
        """Whether this rank was asked to stop; the ranks hear it at different times and have to agree."""
        return self.stop_mode is not None

    def _ask(self, order: StopMode) -> None:
        self.stop_mode = order

    def _watch(self) -> None:
        generation = self.place.generation
        while True:
            try:
                if self.control.is_over(generation):
                    os._exit(EXIT_ORPHANED)
                self.stop_mode = self.control.read_stop_request(generation) or self.stop_mode
                if self.place.rank == 0 and self.steps != self._told:
                    self._told = self.steps
                    self.control.report(generation, self._told)
                if not self._collectives_written and self.control.is_dump_requested(generation):
                    self._collectives_written = True
                    trace = torch._C._distributed_c10d._dump_fr_trace_json()  # type: ignore[attr-defined]
                    with suppress(OSError):
                        self.folder.collectives(self.place.rank).write_bytes(trace)
            except STORE_LOST:
                os._exit(EXIT_ORPHANED)
            time.sleep(POLL_SECONDS)
