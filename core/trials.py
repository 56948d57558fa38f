"""Errors in trials of a task's code on inputs that it may reject."""

from __future__ import annotations

from .memory import is_out_of_memory


class suppress_rejection:  # noqa: N801  (named like ``contextlib.suppress``)
    """Suppress any error but a lack of memory, which says nothing about the task and must not decide a trial."""

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> bool:
        return isinstance(error, Exception) and not is_out_of_memory(error)
