"""Split learning service: the relay of activations and gradients between data sites and the split worker."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

from ....errors import ConnectionFailed, ProtocolError, StaleRound
from ....privacy.committee.member.links import PipeEnd, serve_link
from ....protos.chunks import ChunkView
from ....protos.fields import from_pb
from ....protos.incoming import receive_next
from ....protos.messages import SplitRequest, Work
from ....protos.v1 import split_pb2
from ....server.federation import Federation
from ....server.rounds.assignments import list_outstanding
from ....server.services.access import AccessControl, Caller, caller
from .relay import SplitLink

_CALLS_PER_LINK = 3  # the link, a download and an upload

Messages = AsyncIterator[ChunkView | split_pb2.SplitMessage]


class SplitService:
    """gRPC service for sites with an open split learning assignment, and for the worker that its plan names."""

    def __init__(self, fed: Federation, access: AccessControl) -> None:
        self._fed = fed
        self._access = access

    async def link(
        self,
        request_iterator: Messages,
    ) -> AsyncGenerator[bytes]:
        """Relay frames between a data site and the split worker."""
        fed, who, first = self._fed, caller.get(), await receive_next(request_iterator)
        if first is None or isinstance(first, ChunkView) or not first.header.WhichOneof("caller"):
            raise ProtocolError("a split learning link must begin with its header")
        if first.header.link:
            link = fed.open_split_relay().claim(who.name, first.header.link)
            self._access.grant(who, _CALLS_PER_LINK)  # one worker makes these calls for every site
            async for reply in self._relay(request_iterator, who, link, link.worker_end):
                yield reply
            return
        work = from_pb(Work, first.header.work)
        assignment = next((one for one in list_outstanding(fed, who.name) if one.work == work), None)
        if assignment is None or assignment.split is None:
            raise StaleRound(f"{who.name} has no open split learning assignment for {work}")
        if not fed.sessions.has_split_worker(worker := assignment.split.worker):
            raise ConnectionFailed(f"the split worker {worker!r} is not connected")
        with fed.open_split_relay().open(who.name, worker, work) as link:
            fed.sessions.send(worker, SplitRequest(link.id, who.name, assignment))
            async for reply in self._relay(request_iterator, who, link, link.site_end):
                yield reply
                fed.metrics.count_bytes("down", len(reply))
                fed.activity.count_download(who.name, work, len(reply))

    async def _relay(self, messages: Messages, who: Caller, link: SplitLink, end: PipeEnd) -> AsyncIterator[bytes]:
        async with aclosing(serve_link(self._watch(messages, who, link), end)) as replies:
            async for reply in replies:
                yield reply

    async def _watch(self, messages: Messages, who: Caller, link: SplitLink) -> AsyncIterator[ChunkView]:
        fed = self._fed
        async for message in messages:
            if not isinstance(message, ChunkView):
                raise ProtocolError("a split learning link must carry only frames after its header")
            fed.registry.authorise(who.identity, who.key_sha256)  # the caller may be revoked mid-stream
            fed.collector.keep_alive(link.site)
            if who.name == link.site:
                fed.metrics.count_bytes("up", len(message.data))
                fed.activity.count_upload(link.site, link.work, len(message.data))
            yield message
