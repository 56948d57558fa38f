"""Server events, published to the log and to ``foedus run watch``."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...core.clock import Clock
from ...core.logs import log_event

log = logging.getLogger(__name__)

MAX_BEHIND = 1000


@dataclass(frozen=True, slots=True)
class RunEvent:
    """An event such as ``round_committed``. ``run`` is empty for events that concern the whole server."""

    unix_seconds: float
    name: str
    run: str = ""
    round: int = 0
    site: str = ""
    detail: str = ""
    metrics: Mapping[str, float] = field(default_factory=dict)


class EventFeed:
    """Event broadcaster. A watcher that falls ``MAX_BEHIND`` events behind loses the oldest ones.

    An event is logged through ``after_flush``, so that the log reports no commit that a power failure could undo.
    """

    def __init__(self, clock: Clock, after_flush: Callable[[Callable[[], None]], None] = lambda call: call()) -> None:
        self._clock = clock
        self._after_flush = after_flush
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
        """Log an event and send it to every watcher."""
        event = RunEvent(self._clock.now(), name, run, round, site, detail, dict(metrics or {}))
        fields: dict[str, Any] = {"run": run, "round": round, "site": site, "detail": detail, "metrics": metrics}
        self._after_flush(lambda: log_event(log, name, **{key: value for key, value in fields.items() if value}))
        self._broadcast(event)

    async def watch(self) -> AsyncGenerator[RunEvent, None]:
        """Yield new events until the feed closes."""
        queue: asyncio.Queue[RunEvent | None] = asyncio.Queue(MAX_BEHIND)
        self._watchers.add(queue)
        try:
            while (event := await queue.get()) is not None:
                yield event
        finally:
            self._watchers.discard(queue)

    def close(self) -> None:
        """End every watch."""
        self._broadcast(None)

    def _broadcast(self, event: RunEvent | None) -> None:
        for queue in self._watchers:
            if queue.full():
                queue.get_nowait()
            queue.put_nowait(event)
