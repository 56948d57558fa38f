"""A server and its sites in another thread, for tests of synchronous clients."""

import asyncio
import threading
from contextlib import contextmanager

from foedus.core.blocking import BackgroundCall
from real_sites import TASK, LoopbackFederation, enrolled


def load_toy(source=TASK):
    namespace = {}
    exec(source, namespace)  # noqa: S102
    return namespace["toy"]


@contextmanager
def serve(folder, sites=("a", "b"), source=TASK, **settings):
    """Run a server and its sites in another thread, and yield the operator's folder."""
    ready = threading.Event()

    async def main():
        async with LoopbackFederation(folder, **settings) as federation:
            await federation.start_sites([await enrolled(federation.local, name, source=source) for name in sites])
            ready.set()
            await asyncio.Event().wait()

    call = BackgroundCall(main())
    call.outcome.add_done_callback(lambda _: ready.set())
    ready.wait()
    try:
        assert not call.outcome.done(), call.outcome.exception()
        yield folder / "server" / "operator"
    finally:
        call.cancel()
        call.join()
