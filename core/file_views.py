"""Find, read and map again the buffers of this process that are unmodified views of memory-mapped files."""

from __future__ import annotations

import bisect
import ctypes
import mmap
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

BLOCK_BYTES = 8 << 20
_MIN_RELEASED_BYTES = 256 << 10  # less is not worth a search of the process's mappings
_PRESENT_OR_SWAPPED, _FILE_PAGE = 3 << 62, 1 << 61  # bits of /proc/self/pagemap


@dataclass(frozen=True, slots=True)
class FileView:
    """The place in a file at which a buffer starts. ``path`` does not exist if the file was deleted or replaced."""

    path: Path = field(compare=False)
    inode: int
    offset: int


def find_file_views(buffers: Mapping[str, tuple[int, int]]) -> dict[str, FileView]:
    """Return the buffers that show a file, given each buffer's address and size by name.

    Such a buffer lies in a private mapping, as safetensors makes, and the process has written none of its pages: the
    kernel would have replaced a written page with an anonymous copy. Without Linux's /proc, no buffer is returned.
    """
    found: dict[str, FileView] = {}
    if not buffers:
        return found
    with suppress(OSError), Path("/proc/self/pagemap").open("rb", buffering=0) as pagemap:
        lines = Path("/proc/self/maps").read_text(errors="surrogateescape").split("\n")[:-1]  # in address order
        for name, (address, num_bytes) in buffers.items():
            index = bisect.bisect(lines, address, key=lambda line: int(line.partition("-")[0], 16))
            span, access, offset, _, inode, *path = lines[index - 1].split(maxsplit=5)
            start, end = (int(bound, 16) for bound in span.split("-"))
            in_file = start <= address <= end - num_bytes and access.endswith("p") and inode != "0" and path
            if in_file and not _has_anonymous_pages(pagemap.fileno(), address, num_bytes):
                found[name] = FileView(Path(path[0]), int(inode), int(offset, 16) + address - start)
    return found


def map_file(path: Path, inode: int | None = None) -> memoryview:
    """Map a whole file copy-on-write. Raise OSError if that fails, or if the file is not ``inode``."""
    with path.open("rb") as file:
        if inode not in (None, os.fstat(file.fileno()).st_ino):
            raise FileNotFoundError(f"{path} has been replaced")
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))


def read_blocks(raw: bytes | memoryview) -> Iterator[memoryview]:
    """Yield a buffer in blocks, and call ``release_pages`` after each."""
    for start in range(0, len(raw), BLOCK_BYTES):
        block = memoryview(raw)[start : start + BLOCK_BYTES]
        yield block
        release_pages(block)


def release_pages(raw: bytes | memoryview) -> None:
    """Take an unmodified view of a file out of the process's resident memory. The next access maps its pages again.

    Any other buffer is left alone. No other thread may write to the buffer meanwhile.
    """
    if len(raw) < _MIN_RELEASED_BYTES or memoryview(raw).readonly:
        return
    address = np.frombuffer(raw, np.uint8).ctypes.data
    skipped = -address % mmap.PAGESIZE  # the first and the last page may also hold other data
    start, num_bytes = address + skipped, (len(raw) - skipped) // mmap.PAGESIZE * mmap.PAGESIZE
    if find_file_views({"": (start, num_bytes)}):
        ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(num_bytes), mmap.MADV_DONTNEED)


def _has_anonymous_pages(pagemap: int, address: int, num_bytes: int) -> bool:
    first, end = address // mmap.PAGESIZE, -(-(address + num_bytes) // mmap.PAGESIZE)
    flags = np.frombuffer(os.pread(pagemap, 8 * (end - first), 8 * first), np.uint64)
    anonymous = (flags & np.uint64(_PRESENT_OR_SWAPPED) != 0) & (flags & np.uint64(_FILE_PAGE) == 0)
    return len(flags) != end - first or bool(anonymous.any())
