"""Kill a forked process at a chosen executed line. Use it only in scripts whose imports start no threads."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection


def killed_at(
    line: int, watched: Collection[str | None], life: Callable[[Callable[[str], object]], None]
) -> tuple[list[str], bool]:
    """What a life had said before it was killed at its n-th line within the watched files, or whether it ended before.

    ``life`` is called with what takes a step's name once the step is done.
    """
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        left = line

        def count(frame, event, _argument):
            nonlocal left
            if frame.f_code.co_filename not in watched:
                return None
            if event == "line":
                left -= 1
                if left < 0:
                    os._exit(9)
            return count

        sys.settrace(count)
        life(lambda step: os.write(writing, f"{step}\n".encode()))
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as pipe:
        said = pipe.read().split()
    return said, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
