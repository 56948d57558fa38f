"""Tell the site what a step has run once per example, and what that has cost. The server learns nothing of it."""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator
from contextlib import contextmanager

from .gradients.fallback import watch_loops
from .loading.failures import SLOW_HINT, log_locally

log = logging.getLogger(__name__)

_FEWEST_EXAMPLES = 32
_FEWEST_PASSES, SMALL_PASS = 16, 8
_reported: set[tuple[str, str]] = set()  # for the whole process, since the sites of a simulation have the same code


@contextmanager
def report_slow_passes(loss: object) -> Iterator[list[int]]:
    """Yield a list for the number of examples in each completed pass of a step."""
    sizes: list[int] = []
    start = time.perf_counter()
    with watch_loops() as looped:
        yield sizes
    seconds, count = time.perf_counter() - start, sum(sizes)
    if count < _FEWEST_EXAMPLES:
        return
    reasons = {
        name: f"{name} runs once per example, and its forward pass takes {spent / seconds:.0%} of a step"
        for name, spent in looped.items()
    }
    if len(sizes) >= max(_FEWEST_PASSES, count / SMALL_PASS):
        reasons[""] = (
            f"the examples differ in shape or in the code that they run, so a pass has only {count / len(sizes):.1f} "
            f"on average, and each example takes {1000 * seconds / count:.1f} ms"
        )
    for cause, reason in reasons.items():
        if (key := (getattr(loss, "__qualname__", ""), cause)) not in _reported:
            _reported.add(key)
            log_locally(log, "dp_sgd_slow_passes", reason=reason, hint=SLOW_HINT)
