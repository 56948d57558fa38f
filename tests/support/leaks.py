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


@contextmanager
def no_process_left():
    """Fail if a process that starts inside the block outlives it."""
    before = list_descendants()
    yield
    left = list_descendants() - before
    assert not left, f"processes are left: {left}"
