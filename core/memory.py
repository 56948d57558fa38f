"""Tuning of glibc's allocator, which keeps resident memory and page faults low, and of the garbage collector.

Many threads allocate megabyte-sized chunks. glibc gives each thread an arena that rarely shrinks, which would nearly
double the server's size within a hundred rounds. It also returns each such chunk to the kernel, which must clear new
pages for the next one. These calls are skipped if the C library lacks them.
"""

from __future__ import annotations

import ctypes
import gc
import re
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD, M_ARENA_MAX = -1, -3, -8  # mallopt() parameter numbers, from glibc's malloc.h
REUSED_BLOCK_BYTES = 32 << 20  # larger allocations are mapped one by one; glibc's own adaptive limit ends here too
SPARE_BYTES = 32 << 20  # free memory that the heap may keep for reuse
BUSY_SPARE_BYTES = 512 << 20  # the same during ``keep_freed_memory``
YOUNG_OBJECTS = 10_000  # net allocations between garbage collections
IMPORT_OBJECTS = 50_000  # the same while a process imports its libraries
_FROZEN_AT_START = 1000  # Python 3.12 freezes a few hundred objects of its own

# cuBLAS, cuDNN and the driver allocate outside PyTorch's allocator, and raise a plain RuntimeError.
_OUT_OF_MEMORY = re.compile(
    r"can't allocate memory|(CUDA|HIP)( driver)? error: out of memory|(CU|HIP)[A-Z_]+_ALLOC(ATION)?_FAILED"
)

_heap_is_shared = threading.Event()


class _HeapStatistics(ctypes.Structure):
    """glibc's ``struct mallinfo2``, in which ``free_bytes`` is ``fordblks``."""

    _fields_ = (("before", ctypes.c_size_t * 8), ("free_bytes", ctypes.c_size_t), ("after", ctypes.c_size_t))


def share_one_heap() -> None:
    """Make all threads use one malloc arena that reuses transfer buffers. Call this before starting any thread."""
    with suppress(AttributeError, OSError):
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_ARENA_MAX, 1)
        mallopt(M_MMAP_THRESHOLD, REUSED_BLOCK_BYTES)
        mallopt(M_TRIM_THRESHOLD, SPARE_BYTES)
        _heap_is_shared.set()


@contextmanager
def keep_freed_memory() -> Iterator[None]:
    """Keep freed memory for reuse during a block that often frees more than ``SPARE_BYTES``, then trim the heap.

    It changes no setting unless the program has called ``share_one_heap``.
    """
    _set_spare_bytes(BUSY_SPARE_BYTES)
    try:
        yield
    finally:
        _set_spare_bytes(SPARE_BYTES)
        trim_heap()


def _set_spare_bytes(num_bytes: int) -> None:
    if _heap_is_shared.is_set():
        ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, num_bytes)


def reuse_freed_blocks() -> None:
    """Have glibc reuse freed blocks of a few megabytes, instead of returning each one to the kernel.

    It adapts its limits to the largest mapped block that has been freed. Unlike ``share_one_heap``, this overrides no
    setting of the program, so library code may call it.
    """
    bytes(REUSED_BLOCK_BYTES - (1 << 20))  # mapped, never touched and freed at once


def disable_thread_cache(environment: Mapping[str, str]) -> dict[str, str]:
    """Return an environment in which glibc keeps no per-thread cache of small blocks. An existing setting wins.

    Aligning a tensor splits off small blocks. Cached ones keep the freed tensor from merging with its neighbours, so
    the next tensor of the same size does not fit there and the heap grows. glibc reads the setting only at start-up.
    """
    settings = ("glibc.malloc.tcache_count=0", environment.get("GLIBC_TUNABLES"))
    return {**environment, "GLIBC_TUNABLES": ":".join(filter(None, settings))}


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error of Python or PyTorch reports a lack of host or device memory."""
    if isinstance(error, MemoryError) or type(error).__name__ == "OutOfMemoryError":
        return True
    return _OUT_OF_MEMORY.search(str(error)) is not None


def trim_heap() -> None:
    """Return free heap memory to the operating system."""
    with suppress(AttributeError, OSError):
        ctypes.CDLL(None).malloc_trim(0)


def trim_large_heap() -> None:
    """Call ``trim_heap`` if more than ``SPARE_BYTES`` are free. Less is kept for the next round's buffers."""
    with suppress(AttributeError, OSError):
        statistics = ctypes.CDLL(None).mallinfo2
        statistics.restype = _HeapStatistics
        if statistics().free_bytes <= SPARE_BYTES:
            return
    trim_heap()


@contextmanager
def collect_new_garbage() -> Iterator[None]:
    """Free the reference cycles that a block creates, without visiting the older objects, such as PyTorch's modules."""
    was_frozen = gc.get_freeze_count() > _FROZEN_AT_START  # by the program, which must not be undone
    if not was_frozen:
        gc.freeze()
    try:
        yield
        gc.collect()
    finally:
        if not was_frozen:
            gc.unfreeze()


@contextmanager
def freeze_imports() -> Iterator[None]:
    """Collect garbage rarely while a block imports a program's libraries, and exempt them from later collections.

    Modules create many objects and little garbage, so collecting at the usual rate takes a fifth of their import.
    """
    usual = gc.get_threshold()
    gc.set_threshold(IMPORT_OBJECTS)
    try:
        yield
        gc.freeze()
    finally:
        if gc.get_threshold()[0] == IMPORT_OBJECTS:  # otherwise a task has chosen its own
            gc.set_threshold(usual[0])


def tune_collector() -> None:
    """Exempt all existing objects, such as modules, from garbage collection, and collect young objects less often.

    With the default threshold of 700, the objects of pending calls soon become old and trigger full collections.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(YOUNG_OBJECTS)
