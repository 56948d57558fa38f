"""Committee service: the members' control streams, and the relay of their encrypted frames."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import BinaryIO

import grpc

from ...core.files import storage_errors
from ...errors import ConnectionFailed, FoedusError, ProtocolError
from ...privacy.committee.member.links import LinkMessages, read_link_header, serve_link
from ...privacy.committee.protocol.output import max_output_bytes
from ...privacy.committee.protocol.report import MemberReport
from ...protos.bounds import printable, require_identifier
from ...protos.chunks import ChunkView, decode_link_message, decode_member_message
from ...protos.incoming import receive_next
from ...protos.v1 import committee_pb2
from ..federation import Federation
from ..secagg_state.committee_relay import Events, MemberState, RunningJob
from .access import AccessControl, Caller, Context, caller

SERVICE = committee_pb2.DESCRIPTOR.services_by_name["Committee"].full_name
_CALLS_PER_JOB = 6  # besides the downloads: Attend, three links, and the messages "prepared" and "report"

MemberMessages = AsyncIterator[ChunkView | committee_pb2.MemberMessage]


class CommitteeService:
    """gRPC service for the sites that are members of a running job."""

    def __init__(self, fed: Federation, access: AccessControl) -> None:
        self._fed = fed
        self._access = access

    def add_to(self, server: grpc.aio.Server) -> None:
        """Register the service with a gRPC server. Links yield pre-serialised frames."""
        handlers = {
            "Attend": grpc.stream_stream_rpc_method_handler(
                self.Attend, decode_member_message, committee_pb2.JobEvent.SerializeToString
            ),
            "Link": grpc.stream_stream_rpc_method_handler(self.Link, decode_link_message, bytes),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))

    async def Attend(self, request_iterator: MemberMessages, context: Context) -> AsyncIterator[committee_pb2.JobEvent]:
        """Exchange control messages with a member until its job is over."""
        who, first = caller.get(), await receive_next(request_iterator)
        if first is None or isinstance(first, ChunkView) or not first.job_sha256:
            raise ProtocolError("a committee member's stream must begin with the job's digest")
        running, member = self._fed.committee_relay.find_member(first.job_sha256, who.name)
        is_first = member.instance is None
        events = running.attach(member, first.instance)
        if is_first:  # rounds of a small model can follow each other faster than the rate limit allows
            self._access.grant(who, _CALLS_PER_JOB + len(running.uploads))
        reader = asyncio.create_task(self._read(running, member, events, who, request_iterator))
        try:
            while (event := await events.get()) is not None:
                yield event
        finally:
            reader.cancel()
            running.detach(member, events)
        if member.events is not events:  # a normal end would say that the job is over
            raise ConnectionFailed("a newer stream of the same member has replaced this one")

    async def Link(self, request_iterator: LinkMessages, context: Context) -> AsyncIterator[bytes]:
        """Relay frames between the caller and another member of its job."""
        header = await read_link_header(request_iterator)
        running, member = self._fed.committee_relay.find_member(header.job_sha256, caller.get().name)
        link = running.claim_link(member, header.peer)
        async with aclosing(serve_link(self._count_received(request_iterator, running, member), link)) as replies:
            async for reply in replies:
                yield reply
                self._fed.metrics.count_committee_bytes("down", len(reply))
                self._fed.activity.count_download(member.name, running.work, len(reply))

    async def _count_received(self, messages: LinkMessages, running: RunningJob, member: MemberState) -> LinkMessages:
        async for message in messages:
            if isinstance(message, ChunkView):
                self._fed.metrics.count_committee_bytes("up", len(message.data))
                self._fed.activity.count_upload(member.name, running.work, len(message.data))
            yield message

    async def _read(
        self, running: RunningJob, member: MemberState, events: Events, who: Caller, messages: MemberMessages
    ) -> None:
        limit = max_output_bytes(running.job)
        try:
            with storage_errors(f"writing {member.output}"), member.output.open("ab") as output:
                output.truncate(member.output_bytes)
                async for message in messages:
                    if member.has_left or member.events is not events:
                        return
                    self._fed.registry.authorise(who.identity, who.key_sha256)  # the caller may be revoked mid-stream
                    if not isinstance(message, ChunkView):
                        await self._access.throttle(who)
                        _handle(running, member, message)
                    elif member.ended:
                        raise ProtocolError("a committee member sent output after its report")
                    else:
                        self._write_output(member, output, message, limit if running.started else 0)
                        self._fed.activity.count_upload(member.name, running.work, len(message.data))
            running.detach(member, events)
        except FoedusError as error:
            running.mark_failed(member, error)

    def _write_output(self, member: MemberState, output: BinaryIO, chunk: ChunkView, limit: int) -> None:
        if not chunk.data or chunk.offset != member.output_bytes or chunk.offset + len(chunk.data) > limit:
            raise ProtocolError(f"a chunk at byte {chunk.offset} does not fit an output of at most {limit} bytes")
        output.write(chunk.data)
        output.flush()
        member.output_bytes += len(chunk.data)
        self._fed.metrics.count_bytes("up", len(chunk.data))


def _handle(running: RunningJob, member: MemberState, message: committee_pb2.MemberMessage) -> None:
    match message.WhichOneof("body"):
        case "prepared":
            running.mark_prepared(member)
        case "progress" if member.ended:
            pass  # it would count as the job's progress
        case "progress":
            member.progress = max(member.progress, message.progress)
        case "refusal":
            code = require_identifier(message.refusal.code, "refusal code")
            running.mark_absent(member, f"refused: {printable(message.refusal.reason)}", code)
        case "report" if running.started:
            report = MemberReport.from_bytes(message.report)
            if (report.job_digest, report.position) != (running.job.digest, member.position):
                raise ProtocolError("the report is for another job or position")
            running.accept_report(member, report)
        case kind:
            raise ProtocolError(f"a committee member sent an unexpected message ({kind})")
