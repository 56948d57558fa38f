"""The ranks of one generation on one machine, as processes."""

from __future__ import annotations

import os
import signal
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

RANK_COMMAND = (sys.executable, "-P", "-m", "foedus.client_sdk.cluster.jobs.rank")

# What belongs to the client alone: its own settings, and how it reaches the server.
PRIVATE_ENV_PREFIXES = ("FOEDUS_", "GRPC_")


@dataclass(frozen=True, slots=True)
class RankEnv:
    """Where one rank stands, told to it by its environment in torchrun's words."""

    rank: int
    world_size: int
    local_rank: int
    generation: int
    store: str
    parent: int

    def environment(self) -> dict[str, str]:
        """As variables."""
        return {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.world_size),
            "LOCAL_RANK": str(self.local_rank),
            "CLUSTER_GENERATION": str(self.generation),
            "CLUSTER_STORE": self.store,
            "CLUSTER_PARENT": str(self.parent),
        }

    @staticmethod
    def from_environment(environment: Mapping[str, str]) -> RankEnv:
        """Read them."""
        return RankEnv(
            rank=int(environment["RANK"]),
            world_size=int(environment["WORLD_SIZE"]),
            local_rank=int(environment["LOCAL_RANK"]),
            generation=int(environment["CLUSTER_GENERATION"]),
            store=environment["CLUSTER_STORE"],
            parent=int(environment["CLUSTER_PARENT"]),
        )


@dataclass(frozen=True, slots=True)
class RankProcesses:
    """Started together; each leads a session of its own, so that what it starts ends with it."""

    processes: tuple[subprocess.Popen[bytes], ...]

    @staticmethod
    def start(command: Sequence[str], folder: Path, places: Sequence[RankEnv]) -> RankProcesses:
        """Start one process for each place; what they write to stdout and stderr goes where the parent's goes."""
        shared = _shared_environment(len(places), _is_loopback(places[0].store) if places else False)
        return RankProcesses(
            tuple(
                subprocess.Popen(
                    [*command, str(folder)],
                    env=shared | place.environment(),
                    stdin=subprocess.DEVNULL,
                    start_new_session=True,
                )
                for place in places
            )
        )

    def codes(self) -> tuple[int | None, ...]:
        """The exit codes, in order; None for those that run; below 0 for those that a signal has ended.

        An ended process is looked at and left in place until ``kill``, so that its id cannot become another's.
        """
        return tuple(_exit_code(process.pid) for process in self.processes)

    def ask_for_stacks(self) -> None:
        """Let each write its stacks, even if it never leaves a C function."""
        for process in self.processes:
            os.kill(process.pid, signal.SIGUSR1)

    def kill(self) -> None:
        """End them, with all that they have started; nothing can be asked of them afterwards."""
        for process in self.processes:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
        for process in self.processes:
            process.wait()


def _exit_code(pid: int) -> int | None:
    seen = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if seen is None:
        return None
    return seen.si_status if seen.si_code == os.CLD_EXITED else -seen.si_status


def _shared_environment(num_local: int, on_loopback: bool) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(PRIVATE_ENV_PREFIXES)}
    environment.setdefault("OMP_NUM_THREADS", str(max(1, (os.cpu_count() or 1) // max(1, num_local))))
    environment.setdefault("TORCH_FR_BUFFER_SIZE", "2000")
    environment.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    environment.setdefault("KINETO_LOG_LEVEL", "6")  # says nothing of each step that is looked at closely
    if on_loopback:
        # Without it gloo listens on the interface that the machine's name leads to.
        loopback = next((name for _, name in socket.if_nameindex() if name.startswith("lo")), None)
        if loopback:
            environment.setdefault("GLOO_SOCKET_IFNAME", loopback)
    return environment


def _is_loopback(store: str) -> bool:
    return store.rpartition(":")[0] in {"localhost", "127.0.0.1", "[::1]"}
