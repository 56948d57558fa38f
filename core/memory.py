"""Tuning of glibc's allocator, which keeps resident memory low, and of the garbage collector.

Many threads allocate megabyte-sized chunks. glibc gives each thread an arena that rarely shrinks, which would nearly
double the server's size within a hundred rounds. These calls are skipped if the C library lacks them.
"""

from __future__ import annotations

import ctypes
import gc
from contextlib import suppress

M_ARENA_MAX = -8  # mallopt() parameter number, from glibc's malloc.h
YOUNG_OBJECTS = 10_000  # net allocations between garbage collections


def share_one_heap() -> None:
    """Make all threads use one malloc arena. Call this before starting any thread."""
    with suppress(AttributeError, OSError):
        ctypes.CDLL(None).mallopt(M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Return free heap memory to the operating system."""
    with suppress(AttributeError, OSError):
        ctypes.CDLL(None).malloc_trim(0)


def tune_collector() -> None:
    """Exempt all existing objects, such as modules, from garbage collection, and collect young objects less often.

    With the default threshold of 700, the objects of pending calls soon become old and trigger full collections.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
