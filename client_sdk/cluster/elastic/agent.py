"""One machine's agent: it starts the ranks that the client gives this machine, and tells how they end.

It is not torch's elastic agent: that one unpickles what it finds in an unauthenticated store, here inside the process
that holds the site's credentials; it hands on the whole environment, keeps its number of ranks, cannot be stopped from
another thread, and waits half a minute for each rank that hangs.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence

from ...task import never_stop
from .control import ControlStore, ExitCodes
from .job_folder import JobFolder
from .membership import Generation, Machine
from .processes import RANK_COMMAND, RankEnv, RankProcesses
from .store import STORE_LOST

POLL_SECONDS = 0.1
HEARTBEAT_SECONDS = 1.0


def run_machine_agent(
    control: ControlStore,
    store: str,
    machine: Machine,
    folder: JobFolder,
    *,
    keep_dumps: Callable[[int], None],
    leaving: Callable[[], bool] = never_stop,
    command: Sequence[str] = RANK_COMMAND,
) -> None:
    """Run this machine's share of each generation until the job is over or the store is lost; no rank survives.

    Args:
        control: a connection of this agent's own.
        store: ``host:port`` of the store, for the ranks.
        machine: this one, which has been offered.
        folder: holds ``job.json``.
        keep_dumps: called with the number of a generation that was asked for its stacks, once its ranks are ended.
        leaving: once true, the machine takes its leave: it goes as soon as a generation has begun without it.
        command: what a rank runs, with the folder behind it.
    """
    running = _Running(control, store, machine, folder, keep_dumps, command)
    next_beat, left = time.monotonic(), False
    try:
        while not control.closed:
            if leaving():
                if not left:
                    control.leave(machine.id)
                    left = True
                generation = control.generation()
                if generation is None or not generation.find_ranks(machine.id):
                    return
            if time.monotonic() >= next_beat:
                control.send_heartbeat(machine.id)
                next_beat = time.monotonic() + HEARTBEAT_SECONDS
            running.follow(control.generation())
            time.sleep(POLL_SECONDS)
    except STORE_LOST:
        pass
    finally:
        running.stop()


class _Running:
    """The ranks of the generation of the moment."""

    def __init__(
        self,
        control: ControlStore,
        store: str,
        machine: Machine,
        folder: JobFolder,
        keep_dumps: Callable[[int], None],
        command: Sequence[str],
    ) -> None:
        self._control, self._store, self._machine = control, store, machine
        self._folder, self._keep_dumps, self._command = folder, keep_dumps, command
        self._generation: Generation | None = None
        self._ranks = RankProcesses(())
        self._told = self._dumped = False

    def follow(self, generation: Generation | None) -> None:
        """Start, look after or stop the ranks, as the generation of the moment asks."""
        if generation is None:
            return
        if generation != self._generation:
            self.stop()
            self._start(generation)
        self._tell(generation.number)
        if not self._dumped and self._ranks.processes and self._control.is_dump_requested(generation.number):
            self._dumped = True
            self._ranks.ask_for_stacks()

    def stop(self) -> None:
        """End the ranks."""
        self._ranks.kill()
        self._ranks = RankProcesses(())
        if self._dumped and self._generation is not None:
            self._keep_dumps(self._generation.number)
        self._dumped = False

    def _start(self, generation: Generation) -> None:
        ranks = generation.find_ranks(self._machine.id)
        places = [
            RankEnv(
                rank=rank,
                world_size=generation.layout.num_ranks,
                local_rank=rank - ranks.start,
                generation=generation.number,
                store=self._store,
                parent=os.getpid(),
            )
            for rank in ranks
        ]
        self._generation, self._told = generation, not places
        self._ranks = RankProcesses.start(self._command, self._folder.path, places)

    def _tell(self, generation: int) -> None:
        """Say it as soon as one rank has failed; the others are the client's to judge."""
        if self._told:
            return
        ended = ExitCodes(codes=self._ranks.codes())
        if ended.succeeded or any(ended.codes):
            self._control.report_exit(generation, self._machine.id, ended)
            self._told = True
