"""The client's calls on a given stub, for tests whose server shares their event loop."""

import asyncio

from foedus.protos.v1.operations_pb2 import RunRequest
from foedus.server.api.client import Client
from foedus.server.api.messages import read_query
from foedus.server.api.queries import read_answers, require_answered, run_query


class StubClient(Client):
    """Calls ``stub`` on the loop that creates it, so run its methods in a thread. gRPC errors are not converted."""

    def __init__(self, stub):
        self.stub, self.loop = stub, asyncio.get_running_loop()

    def call(self, request):
        async def send():
            return await request(self.stub)

        return asyncio.run_coroutine_threadsafe(send(), self.loop).result()

    def resolve(self, run, *, strict=False):
        return run


async def extend(stub, run, rounds, **options):
    return await asyncio.to_thread(StubClient(stub).extend, run, rounds, **options)


async def amend(stub, run, *, limits=None, **changes):
    return await asyncio.to_thread(StubClient(stub).amend, run, warn=lambda _: None, **limits or {}, **changes)


async def delete(stub, run):
    return await stub.DeleteRun(RunRequest(run=run))


async def ask_query(stub, query):
    return read_answers(await run_query(stub, query))


def read_results(shown):
    require_answered(shown)
    return read_query(shown).results


async def analyse_query(stub, query, **options):
    return read_results(await run_query(stub, query, **options))
