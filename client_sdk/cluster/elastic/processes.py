"""Start, poll and kill the rank processes on one machine."""

from __future__ import annotations

import math
import os
import signal
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from ....core.memory import disable_thread_cache
from ....core.supervision.process_tree import ProcessTree
from ....core.supervision.stacks import DUMP_SIGNAL
from ...config.devices.visibility import select_gpus
from .network import find_interface, resolves_to_loopback

RANK_COMMAND = (sys.executable, "-P", "-m", "foedus.client_sdk.cluster.jobs.rank")

# Ranks must not inherit the client's settings or its server connection options.
PRIVATE_ENV_PREFIXES = ("FOEDUS_", "GRPC_")


@dataclass(frozen=True, slots=True)
class RankEnv:
    """A rank's identity, passed through environment variables that use torchrun's names where it has them."""

    rank: int
    world_size: int
    local_rank: int
    generation: int  # launch number, incremented at each restart
    store: str  # ``host:port`` of the TCPStore

    def environment(self) -> dict[str, str]:
        """Convert to environment variables."""
        return {
            "RANK": str(self.rank),
            "WORLD_SIZE": str(self.world_size),
            "LOCAL_RANK": str(self.local_rank),
            "CLUSTER_GENERATION": str(self.generation),
            "CLUSTER_STORE": self.store,
        }

    @staticmethod
    def from_environment(environment: Mapping[str, str]) -> RankEnv:
        """Parse the variables that ``environment`` sets."""
        return RankEnv(
            rank=int(environment["RANK"]),
            world_size=int(environment["WORLD_SIZE"]),
            local_rank=int(environment["LOCAL_RANK"]),
            generation=int(environment["CLUSTER_GENERATION"]),
            store=environment["CLUSTER_STORE"],
        )


@dataclass(frozen=True, slots=True)
class RankProcesses:
    """A group of rank processes. None of them, and none of their descendants, outlives this process."""

    processes: tuple[ProcessTree, ...]

    @staticmethod
    def start(command: Sequence[str], folder: Path, envs: Sequence[RankEnv], slots: Sequence[int]) -> RankProcesses:
        """Start one process per rank on the GPUs of ``slots``, inheriting stdout and stderr."""
        shared = _shared_environment(len(envs), envs[0].store) if envs else {}
        if list(slots) != list(range(len(slots))):  # hide a broken GPU from NCCL and from the task's own code too
            shared |= select_gpus(shared, slots)
        return RankProcesses(tuple(ProcessTree([*command, str(folder)], shared | env.environment()) for env in envs))

    def codes(self) -> tuple[int | None, ...]:
        """Return the exit codes in rank order: None if running, negative if killed by a signal."""
        return tuple(process.poll() for process in self.processes)

    def ask_for_stacks(self) -> None:
        """Signal each rank to dump its stacks, which also works inside a blocked C call."""
        for process in self.processes:
            process.send_signal(DUMP_SIGNAL)

    def kill(self) -> None:
        """Kill the ranks and their descendants. This object must not be used afterwards."""
        for process in self.processes:  # all at once, so that none reports the loss of another
            process.send_signal(signal.SIGKILL)
        for process in self.processes:
            process.kill()


def count_usable_cpus(root: Path = Path("/")) -> int:
    """Return the number of CPUs that this process may use, given its affinity (Slurm) and cgroup quotas."""
    limits = [len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1]
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, own = line.split(":", 2)
            if controllers and "cpu" not in controllers.split(","):
                continue
            mount, names = root / "sys/fs/cgroup", ["cpu.max"]
            if controllers:  # cgroup v1
                mount, names = mount / "cpu", ["cpu.cfs_quota_us", "cpu.cfs_period_us"]
            group = Path(own.lstrip("/"))
            for folder in (group, *group.parents):
                with suppress(OSError, ValueError):  # the file is missing, or the quota is "max"
                    quota, period = map(int, " ".join((mount / folder / name).read_text() for name in names).split())
                    if quota > 0:
                        limits.append(math.ceil(quota / period))
    return min(limits)


def _shared_environment(num_local: int, store: str) -> dict[str, str]:
    environment = {name: value for name, value in os.environ.items() if not name.startswith(PRIVATE_ENV_PREFIXES)}
    environment.setdefault("OMP_NUM_THREADS", str(max(1, count_usable_cpus() // max(1, num_local))))
    environment.setdefault("TORCH_FR_BUFFER_SIZE", "2000")
    environment.setdefault("TORCH_CPP_LOG_LEVEL", "ERROR")
    environment.setdefault("KINETO_LOG_LEVEL", "6")  # suppress Kineto's output for each profiled step
    if _is_loopback(store):
        # By default gloo listens on the interface that the hostname resolves to, and NCCL avoids loopback.
        loopback = next((name for _, name in socket.if_nameindex() if name.startswith("lo")), None)
        if loopback:
            environment.setdefault("GLOO_SOCKET_IFNAME", loopback)
            environment.setdefault("NCCL_SOCKET_IFNAME", loopback)
    elif resolves_to_loopback(socket.gethostname()):  # gloo would give that address to the other machines
        interface = find_interface(store.rpartition(":")[0].strip("[]"))
        if interface:
            environment.setdefault("GLOO_SOCKET_IFNAME", interface)
    return disable_thread_cache(environment)


def _is_loopback(store: str) -> bool:
    return store.rpartition(":")[0] in {"localhost", "127.0.0.1", "[::1]"}
