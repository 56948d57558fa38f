"""The keeper: a small process that runs one command and guarantees that none of its descendants is left behind.

The keeper adopts orphaned descendants (Linux only), so it also finds those that started their own session. It talks to
its supervisor over a socket: it receives the command as one JSON line and then signal numbers as single bytes, and it
sends the command's PID and later its exit code. It kills the whole tree once the command exits or the socket closes,
which includes the supervisor being killed.

This file runs as a script with the standard library alone.
"""

from __future__ import annotations

import ctypes
import json
import os
import select
import signal
import struct
import sys
import time
from contextlib import suppress

NUMBER = struct.Struct("=i")  # a PID, or an exit code that is negative for a signal
EXIT_ORPHANED = 75  # EX_TEMPFAIL
EXIT_NOT_STARTED = 127
CLEANUP_SECONDS = 1.0  # time for the processes in _CLEANERS to finish

# These free the shared memory and semaphores of multiprocessing, joblib and PyTorch once their users have exited.
_CLEANERS = (b".resource_tracker import main", b"torch_shm_manager")
_PR_SET_PDEATHSIG = 1
_PR_SET_CHILD_SUBREAPER = 36
# Schedulers and service managers send these to every process of a job. Only the command should react.
_IGNORED = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def exit_with_parent(parent: int) -> None:
    """Ask the kernel to kill this process when its parent exits (Linux only)."""
    _prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(EXIT_ORPHANED)


def keep(socket: int) -> None:
    """Run the command that arrives on ``socket``, report its exit code and kill its descendants."""
    os.set_inheritable(socket, False)
    _prctl(_PR_SET_CHILD_SUBREAPER, 1)
    wakeups, wakeup = os.pipe()
    os.set_blocking(wakeup, False)
    signal.set_wakeup_fd(wakeup, warn_on_full_buffer=False)
    for number in (*_IGNORED, signal.SIGCHLD):
        signal.signal(number, lambda *_: None)
    line = b""
    while not line.endswith(b"\n"):
        if not (byte := os.read(socket, 1)):
            return
        line += byte
    command, descriptors = json.loads(line)
    child = _start(command)
    for descriptor in descriptors:
        os.close(descriptor)
    code = None
    try:
        with suppress(ConnectionError):
            os.write(socket, NUMBER.pack(child))
            if (code := _wait(child, socket, wakeups)) is not None:
                os.write(socket, NUMBER.pack(code))
    finally:
        _kill_tree(child, is_reaped=code is not None)


def _start(command: list[str]) -> int:
    parent = os.getpid()
    if child := os.fork():
        return child
    try:
        os.setsid()
        exit_with_parent(parent)
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores these, and exec would keep that
            signal.signal(number, signal.SIG_DFL)
        os.execvp(command[0], command)  # noqa: S606  (the supervisor's own command)
    finally:
        os._exit(EXIT_NOT_STARTED)


def _wait(child: int, socket: int, wakeups: int) -> int | None:
    """Forward signals and reap orphans. Return the child's exit code, or None if the supervisor has gone."""
    while True:
        while (exited := os.waitpid(-1, os.WNOHANG))[0]:
            if exited[0] == child:
                return os.waitstatus_to_exitcode(exited[1])
        readable, _, _ = select.select([socket, wakeups], [], [])
        if wakeups in readable:
            os.read(wakeups, 4096)
        if socket in readable:
            if not (numbers := os.read(socket, 64)):
                return None
            for number in numbers:
                os.kill(child, number)


def _kill_tree(child: int, *, is_reaped: bool) -> None:
    """Kill and reap descendants until there are none. Without ``/proc``, kill the child's process group."""
    if not is_reaped:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(child, signal.SIGKILL)
    if not os.path.exists("/proc/self/stat"):  # noqa: PTH110  (pathlib is slow to import)
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(child, signal.SIGKILL)  # a group's ID is not reused while it has members
    deadline = time.monotonic() + CLEANUP_SECONDS
    with suppress(ChildProcessError):
        while True:
            if os.waitpid(-1, os.WNOHANG)[0]:
                continue
            for pid in _list_descendants():
                if time.monotonic() > deadline or not _is_cleaner(pid):
                    with suppress(ProcessLookupError, PermissionError):
                        os.kill(pid, signal.SIGKILL)
            select.select([], [], [], 0.01)


def _list_descendants() -> list[int]:
    children: dict[int, list[int]] = {}
    with suppress(FileNotFoundError):
        for name in filter(str.isdigit, os.listdir("/proc")):  # noqa: PTH208  (pathlib is slow to import)
            with suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
                children.setdefault(int(file.read().rpartition(b")")[2].split()[1]), []).append(int(name))
    found = [os.getpid()]
    for pid in found:
        found += children.pop(pid, [])
    return found[1:]


def _is_cleaner(pid: int) -> bool:
    with suppress(OSError), open(f"/proc/{pid}/cmdline", "rb") as file:
        command = file.read()
        return any(name in command for name in _CLEANERS)
    return False


def _prctl(option: int, value: int) -> None:
    library = ctypes.CDLL(None)
    if hasattr(library, "prctl"):
        library.prctl(option, ctypes.c_ulong(value), ctypes.c_ulong(0), ctypes.c_ulong(0), ctypes.c_ulong(0))


if __name__ == "__main__":
    keep(int(sys.argv[1]))
