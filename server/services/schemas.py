"""Ask the connected sites to describe a task's model, for an operator who converts a checkpoint."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from ...protos.messages import SchemaRequest, TaskSchema
from ...protos.v1 import operations_pb2
from ..sessions import LiveSession, Sessions

ANSWER_SECONDS = 600.0  # a site finishes its current job, builds the model and hashes its base


async def collect_schemas(
    sessions: Sessions, task: str, split_worker: str = ""
) -> AsyncGenerator[operations_pb2.SiteSchema, None]:
    """Yield one reply for each connected site that offers the task, in order of arrival. The server stores none.

    If a ``split_worker`` is named, it is asked instead of the sites.
    """
    names = filter(sessions.has_split_worker, [split_worker]) if split_worker else sessions.list_offering(task)
    offering = filter(None, map(sessions.get, names))
    requests = [asyncio.create_task(_ask(session, task)) for session in offering]
    try:
        for request in asyncio.as_completed(requests):
            site, reply = await request
            yield operations_pb2.SiteSchema(
                site=site, num_asked=len(requests), schema_json=reply.schema_json, refusal=reply.refusal
            )
    finally:
        for pending in requests:
            pending.cancel()


async def _ask(session: LiveSession, task: str) -> tuple[str, TaskSchema]:
    reply: asyncio.Future[TaskSchema] = asyncio.get_running_loop().create_future()
    session.schema_requests[reply] = task
    session.send(SchemaRequest(task))
    try:
        async with asyncio.timeout(ANSWER_SECONDS):
            return session.site, await reply
    except TimeoutError:
        return session.site, TaskSchema(task, refusal=f"it did not answer within {ANSWER_SECONDS:g} s")
    finally:
        del session.schema_requests[reply]
