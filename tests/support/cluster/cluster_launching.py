"""Run a function on several processes that form one gloo process group, and return each rank's result.

Importing torch takes seconds, so all ranks are forked from one process that has already imported it, and a launch takes
under a second. That process starts at the first launch and exits when the tests end. Other programs that need torch are
forked from it too.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import datetime
import functools
import gc
import importlib
import os
import pickle
import signal
import socket
import struct
import subprocess
import sys
import tempfile
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, BinaryIO, NoReturn

SUPPORT = Path(__file__).parent
HOME = "FOEDUS_TEST_LAUNCH"
HAS_PRCTL = hasattr(ctypes.CDLL(None), "prctl")  # only Linux
PR_SET_PDEATHSIG, PR_SET_CHILD_SUBREAPER = 1, 36
ADOPTING = threading.Lock()  # being a subreaper is a setting of the whole process
# What torch and our own code import at their first use, which would be in every rank of every launch.
IMPORTED_LATE = (
    "torch._dynamo",
    "torch.distributed.checkpoint",
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "torch.distributed.launcher",
    "torch.distributed.tensor.parallel",
    "torch.profiler",
)
# Warnings are errors, except those that older versions of torch raise about their own code.
WARNING_FILTERS = ("-Werror", "-Wignore:DTensor random operators", "-Wignore:TypedStorage is deprecated")
# A collective that waits longer than this hangs; the launch then fails with what the ranks wrote.
COLLECTIVE_SECONDS = 60
LAUNCH_SECONDS = 280
# How long ranks may go on once one has ended badly: they only need to notice.
GRACE_SECONDS = 30


@dataclass(frozen=True)
class Outcome:
    """How one rank ended: its exit status (negative: a signal), what it returned, else what it raised and wrote."""

    status: int
    value: Any = None
    words: str = ""


def launch(function: Callable[..., Any], num_ranks: int, *args: Any) -> list[Any]:
    """What ``function(*args)`` returns on each rank, in their order.

    ``function`` is a module-level function of a module in ``tests/support`` (or of an installed package); arguments
    and results are pickled. The process group is up when it is called, with one thread per rank.

    Raises:
        AssertionError: a rank failed or did not end; with the traceback and the output of each that failed.
    """
    outcomes = try_launch(function, num_ranks, *args)
    failures = [f"rank {rank}, status {one.status}: {one.words}" for rank, one in enumerate(outcomes) if one.status]
    assert not failures, "\n\n".join(failures)
    return [one.value for one in outcomes]


def try_launch(function: Callable[..., Any], num_ranks: int, *args: Any) -> list[Outcome]:
    """As ``launch``, for ranks that may fail or be killed: how each ended."""
    return [Outcome(*one) for one in _asked(_launched, function.__module__, function.__qualname__, num_ranks, args)]


def start_keeper(command: Sequence[str], env: Mapping[str, str] | None, pass_fds: Sequence[int], **options: Any) -> Any:
    """Start a ``ProcessTree``'s keeper as ``subprocess.Popen`` would, but its Python program finds torch imported.

    The keeper is the real one, and a child of this process, which adopts it.
    """
    if env is None:  # a task's worker, not a rank
        return subprocess.Popen(command, pass_fds=pass_fds, **options)
    if not HAS_PRCTL:
        return subprocess.Popen(command, env=env, pass_fds=pass_fds, **options)
    prctl = ctypes.CDLL(None).prctl
    with ADOPTING, socket.socket(socket.AF_UNIX) as listener:
        listener.bind("")  # the kernel chooses an abstract address
        listener.listen()
        prctl(PR_SET_CHILD_SUBREAPER, 1)
        try:
            pid = _asked(_started, listener.getsockname(), dict(env))
        finally:
            prctl(PR_SET_CHILD_SUBREAPER, 0)
        with listener.accept()[0] as connection:
            socket.send_fds(connection, [b"."], pass_fds)
    return SimpleNamespace(pid=pid, wait=lambda _seconds: os.waitpid(pid, 0))


@contextlib.contextmanager
def group_of(num_ranks: int) -> Iterator[bool]:
    """In a rank: for a while the group has the first ``num_ranks`` alone. Yields whether this rank is one of them."""
    import torch.distributed as dist

    rank, everyone = dist.get_rank(), dist.get_world_size()
    home = Path(os.environ[HOME])
    number = len(list(home.glob(f"regrouped-{rank}-*")))
    (home / f"regrouped-{rank}-{number}").touch()
    dist.destroy_process_group()
    try:
        if rank < num_ranks:
            _join(home / f"store-{number}-few", rank, num_ranks)
        yield rank < num_ranks
    finally:
        if rank < num_ranks:
            dist.destroy_process_group()
        _join(home / f"store-{number}-all", rank, everyone)


def _asked(what: Callable[..., Any], *args: Any) -> Any:
    server = _server()
    assert server.stdin is not None
    assert server.stdout is not None
    try:
        _send(server.stdin, (what.__name__, args))
        return _receive(server.stdout)
    except BaseException:
        # After a test's timeout the answer would still arrive, and every later launch would get its predecessor's.
        _server.cache_clear()
        atexit.unregister(_end)
        server.kill()
        server.communicate()
        raise


@functools.cache
def _server() -> subprocess.Popen[bytes]:
    environment = dict(os.environ) | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1", "PYTHONFAULTHANDLER": "1"}
    server = subprocess.Popen(
        [sys.executable, *WARNING_FILTERS, __file__], env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    atexit.register(_end, server)
    return server


def _end(server: subprocess.Popen[bytes]) -> None:
    server.communicate()


def _serve() -> None:
    sys.path[:0] = [str(SUPPORT), str(SUPPORT.parent)]
    import torch

    for name in IMPORTED_LATE:
        importlib.import_module(name)
    torch.set_num_threads(1)
    gc.collect()
    gc.freeze()  # else each rank's collector looks at all of it, and so copies it
    while request := _receive(sys.stdin.buffer):
        name, args = request
        _send(sys.stdout.buffer, globals()[name](*args))


def _started(address: bytes, environment: dict[str, str]) -> int:
    """Start a keeper whose parent is gone at once, so that the tests' process adopts it. Returns its pid."""
    reading, writing = os.pipe()
    between = os.fork()
    if not between:
        between = os.getpid()
        if pid := os.fork():
            os.write(writing, str(pid).encode())
            os._exit(0)
        _be_keeper(address, environment, between)
    os.waitpid(between, 0)
    pid = int(os.read(reading, 20))
    os.close(reading)
    os.close(writing)
    return pid


def _be_keeper(address: bytes, environment: dict[str, str], parent: int) -> NoReturn:
    try:
        import fork_server
        from foedus.core.supervision import keeper

        while os.getppid() == parent:
            time.sleep(0.001)
        os.setsid()
        os.dup2(2, 1)
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
        os.environ.clear()
        os.environ.update(environment)
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(address)
            (descriptor,) = socket.recv_fds(connection, 1, 1)[1]
        os.set_inheritable(descriptor, False)
        os.execvp = fork_server.exec_worker
        keeper.keep(descriptor)
    finally:
        os._exit(0)


def _launched(module: str, function: str, num_ranks: int, args: Any) -> list[tuple[int, Any, str]]:
    with tempfile.TemporaryDirectory(prefix="foedus-launch-") as folder:
        try:
            return _launch(Path(folder), getattr(importlib.import_module(module), function), num_ranks, args)
        except Exception:  # noqa: BLE001  (the parent shows it)
            return [(1, None, traceback.format_exc())]


def _launch(home: Path, called: Callable[..., Any], num_ranks: int, args: Any) -> list[tuple[int, Any, str]]:
    running: dict[int, int] = {}
    for rank in range(num_ranks):
        pid = os.fork()
        if not pid:
            _be_rank(home, called, rank, num_ranks, args)
        running[pid] = rank
    statuses = [0] * num_ranks
    deadline, parent = time.monotonic() + LAUNCH_SECONDS, os.getppid()
    while running:
        pid, status = os.waitpid(-1, os.WNOHANG)
        if pid:
            rank = running.pop(pid)
            statuses[rank] = os.waitstatus_to_exitcode(status)
            if statuses[rank]:
                deadline = min(deadline, time.monotonic() + GRACE_SECONDS)
        elif time.monotonic() > deadline or os.getppid() != parent:
            for pid in running:
                os.kill(pid, signal.SIGKILL)
        else:
            time.sleep(0.01)
    return [(status, *_result(home, rank)) for rank, status in enumerate(statuses)]


def _result(home: Path, rank: int) -> tuple[Any, str]:
    path = home / f"result-{rank}"
    value, trace = pickle.loads(path.read_bytes()) if path.exists() else (None, "no result")  # noqa: S301  (our own)
    output = (home / f"output-{rank}").read_text(errors="replace")
    return value, f"{trace}\n{output[-4000:]}"


def _be_rank(home: Path, called: Callable[..., Any], rank: int, num_ranks: int, args: Any) -> NoReturn:
    import torch.distributed as dist

    result: tuple[Any, str] = (None, "")
    status = 1
    try:
        _die_with_parent()
        with (home / f"output-{rank}").open("wb") as output:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
        os.environ[HOME] = str(home)
        _join(home / "store", rank, num_ranks)
        result = (called(*args), "")
        dist.barrier()
        _world = dist.group.WORLD  # kept until the exit, because its destructor can deadlock on the GIL in torch 2.6
        dist.destroy_process_group()
        status = 0
    except BaseException:  # noqa: BLE001  (the parent shows it)
        result = (None, traceback.format_exc())
    with contextlib.suppress(Exception):
        sys.stdout.flush()
        sys.stderr.flush()
    try:
        partial = home / f"partial-{rank}"
        partial.write_bytes(pickle.dumps(result))
        partial.rename(home / f"result-{rank}")
    except BaseException:  # noqa: BLE001  (no rank may go on as the process that it was forked from)
        traceback.print_exc()
        status = 1
    finally:
        os._exit(status)


def _join(store: Path, rank: int, num_ranks: int) -> None:
    import torch.distributed as dist

    timeout = datetime.timedelta(seconds=COLLECTIVE_SECONDS)
    dist.init_process_group("gloo", init_method=f"file://{store}", rank=rank, world_size=num_ranks, timeout=timeout)
    dist.barrier()  # otherwise a fast rank can destroy the group while another is still connecting


def _die_with_parent() -> None:
    if HAS_PRCTL:
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _send(file: Any, message: Any) -> None:
    content = pickle.dumps(message)
    file.write(struct.pack("<Q", len(content)) + content)
    file.flush()


def _receive(file: BinaryIO | Any) -> Any:
    head = file.read(8)
    return pickle.loads(file.read(struct.unpack("<Q", head)[0])) if len(head) == 8 else None  # noqa: S301  (our own)


if __name__ == "__main__":
    _serve()
