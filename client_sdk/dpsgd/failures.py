"""Examples that raise. They count as zero, because a failed round would tell the server that they exist."""

from __future__ import annotations


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error reports a lack of host or device memory."""
    kind = type(error).__name__
    return isinstance(error, MemoryError) or kind == "OutOfMemoryError" or "can't allocate memory" in str(error)
