"""Fair scheduling of the sites' requests on the event loop.

asyncio runs everything that is ready before it polls for input again, so a thousand messages that arrive together would
delay each step of an operator's call by all of them. The scheduler lets one request proceed per pass of the loop.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict, deque


class FairScheduler:
    """Gives out turns, one per pass of the event loop, in round-robin order of the callers that are waiting."""

    def __init__(self) -> None:
        self._waiting: OrderedDict[str, deque[asyncio.Future[None]]] = OrderedDict()
        self._taken = False  # whether this pass has had its turn

    async def wait_turn(self, caller: str) -> None:
        """Wait for a turn. On an idle server, return without yielding."""
        loop = asyncio.get_running_loop()
        if not self._taken:
            self._taken = True
            loop.call_soon(self._advance, loop)
            return
        turn = loop.create_future()
        self._waiting.setdefault(caller, deque()).append(turn)
        await turn

    def _advance(self, loop: asyncio.AbstractEventLoop) -> None:
        while self._waiting:
            caller, turns = self._waiting.popitem(last=False)
            turn = turns.popleft()
            if turns:
                self._waiting[caller] = turns
            if not turn.cancelled():
                turn.set_result(None)
                loop.call_soon(self._advance, loop)
                return
        self._taken = False
