"""A check that a test leaves no process behind."""

from contextlib import contextmanager, suppress

import psutil
from services import Service


def list_descendants():
    """Return this process's descendants, except the services, which start processes of their own at any time."""
    found = set()
    for child in psutil.Process().children():
        if child.pid not in Service.running:
            with suppress(psutil.NoSuchProcess):
                found |= {child, *child.children(recursive=True)}
    return found


def _is_running(process):
    with suppress(psutil.NoSuchProcess):
        return process.status() != psutil.STATUS_ZOMBIE
    return False


@contextmanager
def no_process_left():
    """Fail if a process that starts inside the block outlives it."""
    before = list_descendants()
    yield
    # While this process adopts a program from the fork server, it may also adopt an orphan that nobody waits for.
    left = {process for process in list_descendants() - before if _is_running(process)}
    assert not left, f"processes are left: {left}"
