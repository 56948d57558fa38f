"""Session service: the bidirectional control stream between the server and each site.

Small models and updates travel on this stream too.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from pathlib import Path

from ...errors import (
    CertificateExpired,
    ConfigError,
    FoedusError,
    NotApproved,
    ProtocolError,
    StaleRound,
)
from ...privacy.submitters.members import Role
from ...protos.bounds import MAX_INLINE_BYTES, printable
from ...protos.features import ACCEPTS_CODE, describe_missing_features
from ...protos.messages import (
    Assignment,
    Hello,
    InlineReceipt,
    InlineUpdate,
    Phase,
    Receipt,
    Refusal,
    SecureMessage,
    ServerMessage,
    SiteMessage,
)
from ...protos.v1 import session_pb2, session_pb2_grpc
from ...protos.versions import is_compatible, require_compatible
from ...protos.wire import server_message_to_pb, site_message_from_pb
from ..federation import Federation
from ..rounds.uploads import UploadReceiver
from ..run_files import fetch_layout
from ..sessions import LiveSession
from .access import AccessControl, Caller, Context, caller
from .copies import refuse_copy, report_copy
from .site_messages import SessionHandler

SILENCE_SECONDS = 60.0  # idle timeout of a stream; after Hello, at least four heartbeat intervals
BATCH_BYTES = 64 << 10  # messages are joined up to this size
MAX_VERSION_CHARACTERS = 64
STORAGE_SECONDS = 5.0  # longest wait for the object store, during which the session reads no heartbeats


class SessionService(session_pb2_grpc.SessionServicer):
    """gRPC transport for ``SessionHandler``, with one stream per site."""

    def __init__(self, conversation: SessionHandler, access: AccessControl, intake: UploadReceiver) -> None:
        self._handler = conversation
        self._fed = conversation.fed
        self._access = access
        self._intake = intake

    async def Open(
        self, request_iterator: AsyncIterator[session_pb2.SiteMessage], context: Context
    ) -> AsyncIterator[session_pb2.ServerMessage]:
        """Open a site's session, and exchange messages until it closes or the site's certificate expires."""
        fed, who = self._fed, caller.get()
        hello = _apply_role(fed, who.name, await _receive_hello(fed, who.name, request_iterator))
        await refuse_copy(fed, who.name, who.origin)
        fed.registry.authorise(who.identity, who.key_sha256)  # a suspension before Hello had no session to close
        if fed.attestation is not None:
            fed.attestation.check_offers(who.name, who.attestation_token, hello)
        session = self._handler.begin(who.name, hello)
        reader = asyncio.create_task(self._read(session, who, request_iterator))
        expiry = asyncio.get_running_loop().call_later(
            who.expires - fed.clock.now(), session.end, CertificateExpired.__name__
        )
        try:
            is_open = True
            while is_open:
                queued = await session.take_queued()
                is_open = queued[-1] is not None
                # Refusals take no turn: the first may fail the attempt, whose reason should name every such site.
                sendable = [message for message in queued if not self._refuse_unsupported(session, message)]
                await self._access.wait_turn(who)  # a broadcast wakes all sessions at once
                completed = [self._complete(session, message) for message in sendable if message is not None]
                for encoded in encode_messages(completed):
                    yield encoded
            if reader.done() and not reader.cancelled() and (error := reader.exception()) is not None:
                raise error
            if session.closing:
                raise _to_error(session.closing)
        finally:
            expiry.cancel()
            reader.cancel()
            self._handler.end(session)

    def _refuse_unsupported(self, session: LiveSession, message: ServerMessage | None) -> bool:
        """Record a refusal and return True if ``message`` assigns work that needs a feature that the site lacks."""
        if not isinstance(message, Assignment) or not (missing := describe_missing_features(message, session.hello)):
            return False
        with suppress(StaleRound):  # refuse for the site, which cannot know the reason
            self._handler.handle(session, Refusal(message.work, ConfigError.__name__, missing))
        return True

    def _complete(self, session: LiveSession, message: ServerMessage) -> ServerMessage:
        if not isinstance(message, Assignment):
            return message
        report_copy(self._fed, session, message.work.run)
        return attach_model(self._fed, session, message)

    async def _read(self, session: LiveSession, who: Caller, requests: AsyncIterator[session_pb2.SiteMessage]) -> None:
        silence = max(SILENCE_SECONDS, 4 * self._fed.config.heartbeat_seconds)
        try:
            while True:
                async with asyncio.timeout(silence):
                    message = await anext(requests, None)
                # Ignore messages that arrive after the site was suspended or opened a newer session.
                if message is None or session.closing:
                    return
                await self._access.throttle(who)
                decoded = site_message_from_pb(message)
                if isinstance(decoded, InlineUpdate) and not session.closing:
                    session.send(await receive_update(self._fed, self._intake, session.site, decoded))
                elif not session.closing:
                    self._handle(session, who, decoded)
        except TimeoutError:
            session.closing = f"the site sent no message for {silence:g} s"
        finally:
            session.end(session.closing)

    def _handle(self, session: LiveSession, who: Caller, message: SiteMessage) -> None:
        secagg, site = self._fed.secagg, session.site
        work = message.work if isinstance(message, SecureMessage) and message.work.phase is Phase.QUERY else None
        was_awaited = work is not None and secagg.is_awaited(site, work)
        self._handler.handle(session, message)
        # The sums of an analysis follow each other faster than the rate limit allows.
        if work is not None and was_awaited and not secagg.is_awaited(site, work):
            self._access.grant(who, 1)


def _apply_role(fed: Federation, site: str, hello: Hello) -> Hello:
    """Count a member that accepts code as a site with data, unless the roster lists it as a host."""
    if ACCEPTS_CODE not in hello.features:
        return hello
    roster = fed.rosters.latest()
    listed = fed.rosters.members(roster.version) if roster else None
    if listed is not None and any((one.name, one.role) == (site, Role.HOST) for one in listed.members):
        return replace(hello, features=hello.features - {ACCEPTS_CODE})
    return replace(hello, without_data=False)


async def _receive_hello(fed: Federation, site: str, requests: AsyncIterator[session_pb2.SiteMessage]) -> Hello:
    try:
        async with asyncio.timeout(SILENCE_SECONDS):
            first = await anext(requests, None)
    except TimeoutError:
        first = None
    if first is None:
        raise ProtocolError("the site disconnected before sending its Hello message")
    if first.HasField("hello"):  # before decoding, since another version may mean other things by its fields
        _require_version(fed, site, first.hello.version)
    hello = site_message_from_pb(first)
    if not isinstance(hello, Hello):
        raise ProtocolError("a site's first message must be Hello")
    return hello


def _require_version(fed: Federation, site: str, version: str) -> None:
    """Raise UpgradeRequired for another minor version, and remember it for the site list and for waiting runs."""
    if is_compatible(version):
        return
    shown = printable(version[:MAX_VERSION_CHARACTERS])
    if fed.sessions.refused_versions.get(site) != shown:  # the site keeps retrying
        fed.sessions.refused_versions[site] = shown
        fed.feed.publish("site_version_refused", site=site, detail=fed.sessions.describe_upgrade(site))
    require_compatible("this site", version, "the server")


def _to_error(reason: str) -> FoedusError:
    if reason == CertificateExpired.__name__:
        return CertificateExpired("the certificate of this session has expired", hint="reconnect with the renewed one")
    return (
        NotApproved(reason, hint="ask the federation administrator")
        if reason.startswith("the site was")
        else ProtocolError(reason)
    )


def attach_model(fed: Federation, session: LiveSession, assignment: Assignment) -> Assignment:
    """Add a small model to an assignment, which saves the site a download. The site still verifies its digest."""
    needs_whole_model = not (assignment.peers or assignment.split or assignment.patches or assignment.staleness)
    if (
        assignment.model_bytes > MAX_INLINE_BYTES
        or not needs_whole_model
        or assignment.model_sha256 == session.inline_sha256
        or session.closing  # the site may have been revoked
    ):
        return assignment
    with suppress(FoedusError, OSError):  # the site's download then reports the problem
        content = _read_model(fed.blobs.path(assignment.model_sha256))
        session.inline_sha256 = assignment.model_sha256
        fed.metrics.count_bytes("down", len(content))
        fed.activity.count_download(session.site, assignment.work, len(content))
        return replace(assignment, model_content=content)
    return assignment


async def receive_update(fed: Federation, intake: UploadReceiver, site: str, update: InlineUpdate) -> InlineReceipt:
    """Receive an update like a stream with one chunk. After an error, the site repeats it as a stream."""
    try:
        if not fed.inbox.files.is_cache:
            return InlineReceipt(update.number, await _receive(fed, intake, site, update))
        async with asyncio.timeout(STORAGE_SECONDS):
            return InlineReceipt(update.number, await _receive(fed, intake, site, update))
    except (FoedusError, TimeoutError):
        return InlineReceipt(update.number, None)


async def _receive(fed: Federation, intake: UploadReceiver, site: str, update: InlineUpdate) -> Receipt:
    await fetch_layout(fed, site, update.header.work)
    upload = await intake.begin(site, update.header)
    if isinstance(upload, Receipt):
        return upload
    try:
        if rest := memoryview(update.content)[upload.file.received :]:
            intake.write(upload, upload.file.received, rest)
        fed.activity.count_upload(site, update.header.work, len(update.content))
        return await intake.finish(upload)
    finally:
        intake.abandon(upload)


def encode_messages(messages: list[ServerMessage]) -> Iterator[session_pb2.ServerMessage]:
    """Encode messages in order, and join the small ones."""
    first, size = None, 0
    for encoded in map(server_message_to_pb, messages):
        size += encoded.ByteSize()
        if first is not None and size <= BATCH_BYTES:
            first.following.append(encoded)
            continue
        if first is not None:
            yield first
        first, size = encoded, encoded.ByteSize()
    if first is not None:
        yield first


@lru_cache(maxsize=16)
def _read_model(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(MAX_INLINE_BYTES)
