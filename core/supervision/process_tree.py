"""Start, poll and kill a process together with all of its descendants."""

from __future__ import annotations

import errno
import json
import logging
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from ..logs import log_event
from . import keeper

log = logging.getLogger(__name__)

KILL_SECONDS = 3.0  # longest wait for killed processes, which a dead network file system can block


class ProcessTree:
    """A process in its own session. Its descendants die when it exits, when it is killed and when this process dies.

    Args:
        command: The program and its arguments. It inherits stdout and stderr.
        environment: Its environment; by default that of this process.
        descriptors: Further file descriptors to inherit.

    Raises:
        OSError: The program cannot be started.
    """

    def __init__(
        self, command: Sequence[str], environment: Mapping[str, str] | None = None, descriptors: Sequence[int] = ()
    ) -> None:
        if shutil.which(command[0]) is None:
            raise FileNotFoundError(errno.ENOENT, "no such program", command[0])
        self._oom_kills = _count_oom_kills()
        self._code: int | None = None
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                self._keeper = subprocess.Popen(
                    [sys.executable, "-I", "-S", keeper.__file__, str(theirs.fileno())],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    pass_fds=(theirs.fileno(), *descriptors),
                    start_new_session=True,
                )
            except OSError:
                self._socket.close()
                raise
        with suppress(ConnectionError):
            self._socket.sendall(json.dumps([list(command), list(descriptors)]).encode() + b"\n")
        self.pid = self._receive(socket.MSG_WAITALL)

    def fileno(self) -> int:
        """Return a descriptor that becomes readable when the process exits."""
        return self._socket.fileno()

    def poll(self) -> int | None:
        """Return the exit code: None while the process runs, negative if a signal killed it."""
        if self._code is None:
            with suppress(BlockingIOError):
                self._code = self._receive(socket.MSG_DONTWAIT)
        return self._code

    def send_signal(self, number: int) -> None:
        """Signal the process, unless it has exited."""
        with suppress(OSError):
            self._socket.send(bytes([number]))

    def cpu_seconds(self) -> float:
        """Return the CPU time that the tree has used."""
        total = 0.0
        with suppress(psutil.Error):
            for process in psutil.Process(self._keeper.pid).children(recursive=True):
                with suppress(psutil.Error):
                    total += sum(process.cpu_times()[:4])
        return total

    def was_out_of_memory(self) -> bool:
        """Return whether the process died of SIGKILL and the kernel's out-of-memory killer has acted meanwhile."""
        return self.poll() == -signal.SIGKILL and _count_oom_kills() > self._oom_kills

    def kill(self) -> None:
        """Kill the tree and wait for it. Only ``kill`` may be called afterwards."""
        with suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)  # a forked child of this process may share the socket
        self._socket.close()
        try:
            self._keeper.wait(KILL_SECONDS)
        except subprocess.TimeoutExpired:
            log_event(log, "process_not_killed", logging.WARNING, pid=self.pid)
            threading.Thread(target=self._keeper.wait, name="reaper", daemon=True).start()

    def _receive(self, flags: int) -> int:
        with suppress(ConnectionError):
            if data := self._socket.recv(keeper.NUMBER.size, flags):
                return int(keeper.NUMBER.unpack(data)[0])
        return -signal.SIGKILL  # the keeper was killed, which kills the process too


def describe_exit(code: int) -> str:
    """Describe an exit code, such as "was killed by SIGSEGV"."""
    if code >= 0:
        return f"exited with status {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def _count_oom_kills() -> int:
    """Return the number of out-of-memory kills on this machine, including those for a cgroup's limit."""
    with suppress(OSError):
        for line in Path("/proc/vmstat").read_text().splitlines():
            if line.startswith("oom_kill "):
                return int(line.split()[1])
    return 0
