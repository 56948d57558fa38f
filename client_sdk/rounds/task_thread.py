"""Run task code in a thread, so that its exceptions cannot stop the site."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from ...core.logs import log_event
from ...errors import TaskFailed

log = logging.getLogger(__name__)

P = ParamSpec("P")
T = TypeVar("T")


async def run_task_code(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Call ``function`` in a thread and propagate ordinary exceptions.

    Raises:
        TaskFailed: in place of exceptions that disrupt the event loop. ``SystemExit`` would end the process,
            ``CancelledError`` would cancel the caller, and a future cannot carry ``StopIteration``.
    """

    def call() -> T:
        try:
            return function(*args, **kwargs)
        except StopIteration as error:
            raise _redact(error) from error
        except Exception:
            raise
        except BaseException as error:
            raise _redact(error) from error

    return await asyncio.to_thread(call)


def _redact(error: BaseException) -> TaskFailed:
    """Log an error and return a replacement without its message, which may quote data."""
    log_event(log, "task_failed", logging.ERROR, error)
    return TaskFailed(f"{type(error).__name__}; see the site's log for details")
