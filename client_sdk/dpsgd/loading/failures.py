"""Examples that raise. They count as zero, because a failed round would tell the server that they exist."""

from __future__ import annotations

import logging
import traceback
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache

from ....core.logs import log_event
from .sampling import LOOP, MicroBatch

log = logging.getLogger(__name__)

SLOW_HINT = 'see "Making DP-SGD faster" in docs/guides/models.md'
MAX_LOGGED = 10  # examples per round

_collected: ContextVar[dict[int, Exception] | None] = ContextVar("foedus_dp_sgd_failures", default=None)


class LoadError(Exception):
    """An example cannot be read or collated. The message has the type and the text of the original error."""


@contextmanager
def collect_failures() -> Iterator[dict[int, Exception]]:
    """Collect the error of each example that counts as zero by its index, and log nothing."""
    errors: dict[int, Exception] = {}
    token = _collected.set(errors)
    try:
        yield errors
    finally:
        _collected.reset(token)


def release_frames(error: BaseException | None) -> None:
    """Free the activations that an error and those before it refer to.

    Older versions of PyTorch also keep the hooks of a failed checkpoint active until then, which breaks later examples.
    """
    while error is not None:
        traceback.clear_frames(error.__traceback__)
        error = error.__context__


def log_locally(
    logger: logging.Logger, event: str, level: int = logging.WARNING, error: Exception | None = None, **fields: str
) -> None:
    """Log an event. In a script that calls ``simulate`` without a log handler, print its fields instead."""
    if _collected.get() is not None:
        return
    if logger.hasHandlers():
        log_event(logger, event, level, error, **fields)
    else:  # Python's fallback handler would print the event's name alone
        _log_once(logger, level, "DP-SGD: " + "; ".join(fields.values()))


def log_path(path: str, reason: str) -> None:
    """Tell the site which path some examples take. The server learns nothing of it."""
    log_locally(log, "dp_sgd_path_chosen", logging.INFO, path=path, reason=reason)
    if path == LOOP and reason:
        reason = f"DP-SGD runs one example at a time, which is slow, because {reason}"
        log_locally(log, "dp_sgd_slow_path", reason=reason, hint=SLOW_HINT)


@cache
def _log_once(logger: logging.Logger, level: int, message: str) -> None:
    logger.log(level, message)


class FailureLog:
    """Logs the first few examples that raise in a round. Nothing about them leaves the site."""

    def __init__(self) -> None:
        self.skipped: set[int] = set()

    def add(self, part: MicroBatch, error: Exception | None = None) -> None:
        """Log the single example of ``part``, which raised ``error`` or could not be loaded."""
        (index,), collected = part.members, _collected.get()
        if collected is not None:
            collected[index] = error or LoadError(part.error)
        is_new = index not in self.skipped
        self.skipped.add(index)
        if is_new and len(self.skipped) <= MAX_LOGGED:
            cause = part.error or f"{type(error).__name__}: {error}"
            log_locally(
                log,
                "dp_sgd_example_skipped",
                error=error if len(self.skipped) == 1 else None,  # one traceback is enough
                detail=f"the training example at index {index} counts as zero, because it raised {cause}",
                hint="'foedus site doctor' and 'foedus task check' count such examples",
            )

    def drop_unloaded(self, loaded: Iterable[list[MicroBatch]]) -> Iterator[list[MicroBatch]]:
        """Yield each list without the examples that could not be loaded, and log those."""
        for parts in loaded:
            for part in parts:
                if part.error:
                    self.add(part)
            yield [part for part in parts if not part.error]
