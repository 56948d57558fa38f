"""The virtual-time event loop: instant clock jumps, wake-up order and deadlock detection."""

from __future__ import annotations

import asyncio

import pytest
from foedus.errors import Deadlock
from foedus.simulations.virtual.loop import LoopClock, VirtualLoop, run_virtually

YEAR = 365 * 86_400.0


def test_a_year_passes_at_once_and_sleepers_wake_in_order() -> None:
    woken: list[tuple[float, str]] = []

    async def sleeper(name: str, seconds: float) -> None:
        await asyncio.sleep(seconds)
        woken.append((asyncio.get_running_loop().time(), name))

    async def main() -> float:
        await asyncio.gather(sleeper("late", YEAR), sleeper("soon", 0.5), sleeper("between", 86_400.0))
        return LoopClock(asyncio.get_running_loop()).now()

    assert run_virtually(main()) == YEAR
    assert woken == [(0.5, "soon"), (86_400.0, "between"), (YEAR, "late")]


def test_small_steps_are_not_lost_beside_long_times() -> None:
    async def main() -> float:
        await asyncio.sleep(100 * YEAR)
        before = asyncio.get_running_loop().time()
        for _ in range(1000):
            await asyncio.sleep(0.001)
        return asyncio.get_running_loop().time() - before

    assert run_virtually(main()) == pytest.approx(1.0, abs=1e-3)


def test_a_timeout_ends_what_takes_longer() -> None:
    async def main() -> float:
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(3):
                await asyncio.Event().wait()
        return asyncio.get_running_loop().time()

    assert run_virtually(main()) == 3


def test_work_for_a_thread_is_done_here_and_takes_no_time() -> None:
    async def main() -> list[str]:
        said: list[str] = []
        asyncio.get_running_loop().call_soon(said.append, "somebody else's turn")
        said.append(await asyncio.to_thread(lambda: "done"))
        with pytest.raises(ZeroDivisionError):
            await asyncio.to_thread(lambda: 1 // 0)
        assert asyncio.get_running_loop().time() == 0
        return said

    assert run_virtually(main()) == ["somebody else's turn", "done"]


def test_who_waits_for_what_never_comes_is_told() -> None:
    with pytest.raises(Deadlock, match="no timer is left"):
        run_virtually(asyncio.Event().wait())


def test_somebody_may_ask_to_be_told_instead() -> None:
    async def main() -> str:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        never = asyncio.ensure_future(asyncio.Event().wait())
        await loop.stuck()
        never.cancel()
        return "all are stuck"

    assert run_virtually(main()) == "all are stuck"
