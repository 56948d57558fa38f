"""What happens, as it happens: to the log, and to whoever watches a run."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...core.clock import Clock
from ...core.logs import log_event

log = logging.getLogger(__name__)

MAX_BEHIND = 1000


@dataclass(frozen=True, slots=True)
class RunEvent:
    """One event, named in the past tense."""

    unix_seconds: float
    name: str
    run: str = ""
    round: int = 0
    site: str = ""
    detail: str = ""
    metrics: Mapping[str, float] = field(default_factory=dict)


class EventFeed:
    """Publishes to any number of watchers; a watcher that falls far behind misses the oldest."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._watchers: set[asyncio.Queue[RunEvent | None]] = set()

    def publish(
        self,
        name: str,
        *,
        run: str = "",
        round: int = 0,
        site: str = "",
        detail: str = "",
        metrics: Mapping[str, float] | None = None,
    ) -> None:
        """Log an event and hand it to every watcher."""
        happening = RunEvent(self._clock.now(), name, run, round, site, detail, dict(metrics or {}))
        fields: dict[str, Any] = {"run": run, "round": round, "site": site, "detail": detail, "metrics": metrics}
        log_event(log, name, **{key: value for key, value in fields.items() if value})
        for queue in self._watchers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(happening)

    async def watch(self) -> AsyncGenerator[RunEvent, None]:
        """Events from now on, until the feed closes."""
        queue: asyncio.Queue[RunEvent | None] = asyncio.Queue(MAX_BEHIND)
        self._watchers.add(queue)
        try:
            while (happening := await queue.get()) is not None:
                yield happening
        finally:
            self._watchers.discard(queue)

    def close(self) -> None:
        """End every watch."""
        for queue in self._watchers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(None)
