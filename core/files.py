"""File helpers: atomic and durable writes, owner-only permissions, locks and hashes.

Locks are plain ``flock`` calls. filelock's ``FileLock`` polls every 50 ms instead of waiting in the kernel, and has no
shared mode.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import hashlib
import itertools
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from contextvars import ContextVar
from functools import cache
from pathlib import Path
from typing import BinaryIO

from ..errors import Corrupt, DiskFull, StoreError

DISK_FULL_ERRNOS = frozenset({errno.ENOSPC, errno.EDQUOT, errno.EFBIG})
UNSUPPORTED_ERRNOS = frozenset({errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL})
MIN_PREALLOCATED_BYTES = 4 << 20
MAX_READ_BYTES = 1 << 30  # macOS rejects a single read of 2 GiB
FALLOC_FL_KEEP_SIZE, SYNC_FILE_RANGE_WRITE = 1, 2  # from Linux's falloc.h and fs.h

_temp_ids = itertools.count()  # keeps temporary names unique: the thread of a cancelled job may still be writing
_FSYNC: ContextVar[bool] = ContextVar("forcing", default=True)
_owners: list[int] = []  # the users on whose homes root is working


@contextmanager
def keep_owner(home: Path) -> Iterator[None]:
    """While root works on the home of another user, give that user the new files in the user's own folders."""
    if os.geteuid() != 0 or not os.access(home, os.F_OK) or home.stat().st_uid == 0:
        yield
        return
    home = home.resolve()
    earlier = {inode for inode, _, _ in _list_root_files(home)}  # such as code that the service must not edit
    _owners.append(home.stat().st_uid)
    try:
        yield
    finally:
        for inode, name, folder in _list_root_files(home):  # locks, databases and the files of child processes
            if inode not in earlier:
                _hand_over(name, folder)
        _owners.pop()


def _list_root_files(home: Path) -> Iterator[tuple[int, str, int]]:
    for _, folders, files, descriptor in os.fwalk(home):
        for name in folders + files:
            with suppress(OSError):
                status = os.lstat(name, dir_fd=descriptor)
                if status.st_uid == 0:
                    yield status.st_ino, name, descriptor


def _hand_over(name: str, folder: int) -> None:
    """Give a file to the owner of an open folder. A link is skipped, because it may lead out of the home."""
    with suppress(OSError), _open_descriptor(name, os.O_NOFOLLOW, folder) as file:
        parent = os.fstat(folder)
        status = os.fstat(file)
        if parent.st_uid in _owners and (stat.S_ISDIR(status.st_mode) or status.st_nlink == 1):
            os.fchown(file, parent.st_uid, parent.st_gid)


def _inherit_owner(path: Path) -> None:
    if _owners:
        with _open_descriptor(path.parent) as folder:
            _hand_over(path.name, folder)


@contextmanager
def _open_descriptor(path: Path | str, flags: int = 0, folder: int | None = None) -> Iterator[int]:
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK | flags, dir_fd=folder)
    try:
        yield descriptor
    finally:
        os.close(descriptor)


@contextmanager
def disable_fsync() -> Iterator[None]:
    """Skip fsync in this block and in tasks started from it. Intended for a simulation's temporary files."""
    before = _FSYNC.get()
    _FSYNC.set(False)
    try:
        yield
    finally:
        _FSYNC.set(before)


def is_fsync_enabled() -> bool:
    """Return False inside ``disable_fsync``, otherwise True."""
    return _FSYNC.get()


def store_error(error: OSError, doing: str) -> StoreError:
    """Convert an OSError to a StoreError. ``doing`` names the operation, such as "writing FILE"."""
    if error.errno in DISK_FULL_ERRNOS:
        return DiskFull(f"{doing}: no space left on the disk", hint="free some space; the run can then be resumed")
    return StoreError(f"{doing}: {error.strerror or error}")


@contextmanager
def storage_errors(doing: str) -> Iterator[None]:
    """Re-raise an OSError as a StoreError that names the operation ``doing``."""
    try:
        yield
    except OSError as error:
        raise store_error(error, doing) from error


@contextmanager
def atomic_write(path: Path, *, mode: int = 0o600, durable: bool = True) -> Iterator[BinaryIO]:
    """Open a temporary file that atomically replaces ``path`` when the block ends. Concurrent writers are safe.

    With ``durable``, the content is synced before the rename and the folder after it.

    Raises:
        StoreError: writing failed; no partial file is left.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}-{next(_temp_ids)}.tmp")
    with storage_errors(f"writing {path}"):
        try:
            with open(temporary, "wb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
                _inherit_owner(temporary)
                yield file
                file.flush()
                if durable and is_fsync_enabled():
                    sync_descriptor(file.fileno())
            os.replace(temporary, path)
        except BaseException:
            with suppress(OSError):
                temporary.unlink()
            raise
        if durable:
            sync_folder(path.parent)


def write(path: Path, content: bytes | str, *, mode: int = 0o644, durable: bool = True) -> None:
    """Atomically replace ``path`` with ``content``, with permissions ``mode``. ``durable`` also syncs it to disk."""
    with atomic_write(path, mode=mode, durable=durable) as file:
        file.write(content.encode() if isinstance(content, str) else content)


def write_private(path: Path, content: bytes | str) -> None:
    """Atomically write a file that only its owner can read."""
    write(path, content, mode=0o600)


def private_folder(path: Path) -> Path:
    """Create an owner-only folder unless it exists, and return its path."""
    with storage_errors(f"creating {path}"):
        new = [folder for folder in (path, *path.parents) if not folder.exists()] if _owners else []
        path.mkdir(parents=True, exist_ok=True, mode=0o700)
        for folder in reversed(new):
            _inherit_owner(folder)
    return path


def remove_path(path: Path) -> None:
    """Delete a file or a folder tree if it exists, even if some of its files are open or mapped.

    NFS and FUSE keep such a file under a hidden name until its last use. That name and its folders stay: on NFS,
    deleting it fails on the machine that uses it, and from another machine destroys the data in use.
    """
    if path.name.startswith((".nfs", ".fuse_hidden")):
        return
    try:
        if stat.S_ISDIR(path.lstat().st_mode):
            with ExitStack() as removals:  # one failure must not keep the other files
                for entry in path.iterdir():
                    removals.callback(remove_path, entry)
            path.rmdir()
        else:
            path.unlink()
    except OSError as error:
        if error.errno not in (errno.ENOENT, errno.ENOTEMPTY):
            raise


def lock_folder(folder: Path, *, hint: str) -> int:
    """Lock a folder until the returned descriptor is closed or the process exits.

    Raises:
        StoreError: another process holds the lock. The error carries ``hint``.
    """
    with storage_errors(f"opening {folder / 'lock'}"):
        descriptor = os.open(folder / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        os.close(descriptor)
        raise StoreError(f"another process is using {folder}", hint=hint) from None
    return descriptor


def sync_descriptor(descriptor: int, *, data_only: bool = False) -> None:
    """Flush an open file to disk. With ``data_only``, metadata that reading does not need may be left out.

    On macOS, ``fsync`` leaves the data in the drive's cache, so this uses ``F_FULLFSYNC`` if the file system has it.
    """
    if hasattr(fcntl, "F_FULLFSYNC"):
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            if error.errno not in UNSUPPORTED_ERRNOS:
                raise
    if data_only and hasattr(os, "fdatasync"):
        os.fdatasync(descriptor)
    else:
        os.fsync(descriptor)


def sync_file(path: Path) -> None:
    """Flush a file's content to disk."""
    if not is_fsync_enabled():
        return
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_descriptor(descriptor)
    finally:
        os.close(descriptor)


def sync_folder(path: Path) -> None:
    """Flush a folder's entries to disk."""
    sync_file(path)


def preallocate(file: BinaryIO, num_bytes: int, offset: int = 0) -> None:
    """Allocate the blocks of a range that will be written, if possible. The file's size does not change.

    On ext4 this nearly halves the CPU time of the writes.
    """
    if num_bytes >= MIN_PREALLOCATED_BYTES:
        _bind_hint("fallocate64", ctypes.c_int, ctypes.c_int64, ctypes.c_int64)(
            file.fileno(), FALLOC_FL_KEEP_SIZE, offset, num_bytes
        )


def start_writeback(file: BinaryIO) -> None:
    """Start to write a file's data to disk without waiting, if possible, so that a later sync has less to do."""
    if is_fsync_enabled():
        _bind_hint("sync_file_range", ctypes.c_int64, ctypes.c_int64, ctypes.c_uint)(
            file.fileno(), 0, 0, SYNC_FILE_RANGE_WRITE
        )


@cache
def _bind_hint(name: str, *types: type) -> Callable[..., object]:
    """Return a C function of a descriptor and ``types``, or one that does nothing if the C library lacks it."""
    try:
        function = getattr(ctypes.CDLL(None), name)
    except (AttributeError, OSError):
        return lambda *_: None
    function.argtypes = (ctypes.c_int, *types)
    return lambda *values: function(*values)


def sha256_file(path: Path) -> str:
    """Return the hex SHA-256 of a file."""
    return hash_file(path)[1].hexdigest()


def hash_file(path: Path) -> tuple[int, hashlib._Hash]:
    """Return a file's size and a SHA-256 object that can be updated with appended data."""
    with path.open("rb") as file:
        digest = hashlib.file_digest(file, "sha256")
        return file.tell(), digest


def read_exactly(path: Path, offset_bytes: int, into: memoryview) -> None:
    """Fill the contiguous buffer ``into`` from the file, starting at ``offset_bytes``.

    This avoids a memory map, through which a truncated file would kill the process with SIGBUS.

    Raises:
        Corrupt: the file ends too early.
        StoreError: the file is missing or cannot be read.
    """
    done = 0
    with storage_errors(f"reading {path}"), path.open("rb", buffering=0) as file:
        while done < len(into):
            got = os.preadv(file.fileno(), [into[done : done + MAX_READ_BYTES]], offset_bytes + done)
            if not got:
                size = os.fstat(file.fileno()).st_size
                raise Corrupt(f"{path} ends after {size} bytes, expected at least {offset_bytes + len(into)}")
            done += got
