"""A line of progress on a terminal, such as "ε 1 of 3, simulating, round 4 of 31".

It needs no thread and redirects no stream, so a task's own output and processes behave as without it.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from os import environ

_stages: ContextVar[tuple[str, ...]] = ContextVar("stages", default=())


@contextmanager
def show_stage(text: str) -> Iterator[None]:
    """Show what a block does, after the stages that enclose it."""
    token = _stages.set((*_stages.get(), text))
    try:
        _draw(*_stages.get())
        yield
    finally:
        _stages.reset(token)
        _draw(*_stages.get())


def show_round(number: int, num_rounds: int) -> None:
    """Show a round after the current stage, if there is one."""
    if _stages.get():
        _draw(*_stages.get(), f"round {number} of {num_rounds}")


def _draw(*parts: str) -> None:
    stream = sys.__stderr__
    with suppress(OSError, ValueError):  # a closed terminal must not end the simulation
        # A replaced stream may belong to another display.
        if stream is sys.stderr and stream and stream.isatty() and environ.get("TERM") != "dumb":
            line = ", ".join(parts)[: shutil.get_terminal_size().columns - 1]
            print(f"\r\x1b[K{line}\r", end="", file=stream, flush=True)
