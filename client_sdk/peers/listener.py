"""Where other sites dial this one: mutual TLS with certificates of the federation, one method, and the policy first."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, cast

import grpc
from google.protobuf.message import DecodeError

from ...core.logs import log_event
from ...errors import AccessDenied, CertificateExpired, ConfigError, FoedusError, ProtocolError, RateLimited
from ...privacy.pki.certificates import expires, read_identity
from ...protos.channel import SERVER_OPTIONS
from ...protos.chunks import ChunkView, decode_parcel
from ...protos.status import to_status
from ...protos.v1 import peers_pb2, transfer_pb2
from ..home import Credentials, SiteHome
from .receiver import PeerReceiver

if TYPE_CHECKING:
    Context = grpc.aio.ServicerContext[Any, Any]

log = logging.getLogger(__name__)

SERVICE: Final = peers_pb2.DESCRIPTOR.services_by_name["PeerExchange"].full_name
MAX_CALLS: Final = 64
MAX_CALLS_PER_SITE: Final = 4  # more come through the relay, or later; so none keeps the others out


@asynccontextmanager
async def serve_peers(home: SiteHome, listen: str, reception: PeerReceiver) -> AsyncIterator[int]:
    """Take parcels until the block ends; the port that was bound.

    Raises:
        ConfigError: the address cannot be listened on.
    """
    server = grpc.aio.server(options=list(SERVER_OPTIONS), maximum_concurrent_rpcs=MAX_CALLS)
    door = PeerService(reception, reception.inbox.trust.federation)
    # The bytes are parsed behind the door, and not by the library before it.
    deliver = grpc.stream_stream_rpc_method_handler(door.deliver, None, transfer_pb2.UploadReply.SerializeToString)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, {"Deliver": deliver}),))
    try:
        port = server.add_secure_port(listen, _credentials(home))
    except RuntimeError:
        port = 0
    if not port:
        raise ConfigError(f"the address {listen} cannot be listened on", hint="is it free? See [peers] in site.toml")
    await server.start()
    log_event(log, "peers_welcome", port=port)
    try:
        yield port
    finally:
        await server.stop(None)


@dataclass(frozen=True, slots=True)
class PeerService:
    """Lets in sites of the federation; the reception decides about the rest."""

    receiver: PeerReceiver
    federation: str
    _open: Counter[str] = field(default_factory=Counter)

    async def deliver(
        self, requests: AsyncIterator[bytes], context: Context
    ) -> AsyncIterator[transfer_pb2.UploadReply]:
        """A parcel, as ``PeerExchange.Deliver`` says."""
        try:
            with self._counted(self._caller(context)) as site:
                async for reply in self.receiver.receive(site, _parsed(requests)):
                    yield reply
        except FoedusError as error:
            log_event(log, "parcel_refused", logging.WARNING, error, origin=context.peer())
            await context.abort(*to_status(error))

    @contextmanager
    def _counted(self, site: str) -> Iterator[str]:
        """Let a site bring one more parcel, unless it does so many already."""
        if self._open[site] >= MAX_CALLS_PER_SITE:
            raise RateLimited(
                f"{site!r} brings {MAX_CALLS_PER_SITE} parcels already", hint="wait until one has arrived"
            )
        self._open[site] += 1
        try:
            yield site
        finally:
            self._open[site] -= 1

    def _caller(self, context: Context) -> str:
        """The name of the site that calls, as proven by the certificate of the connection."""
        (pem,) = context.auth_context()["x509_pem_cert"]
        identity = read_identity(pem)
        if (identity.federation, identity.role) != (self.federation, "site"):
            raise AccessDenied(f"{identity.uri} is no site of {self.federation}, and only those bring parcels")
        if expires(pem) <= time.time():
            raise CertificateExpired(f"the certificate of {identity.name!r} has expired", hint="check the clock")
        return identity.name


async def _parsed(requests: AsyncIterator[bytes]) -> AsyncIterator[ChunkView | peers_pb2.ParcelMessage]:
    async for data in requests:
        try:
            yield decode_parcel(data)
        except DecodeError:
            raise ProtocolError(f"{len(data)} bytes are no part of a parcel") from None


def _credentials(home: SiteHome) -> grpc.ServerCredentials:
    """Mutual TLS with the certificate of the moment: it is renewed in place while this site listens."""
    shown = home.credentials()

    def renewed() -> grpc.ServerCertificateConfiguration | None:
        nonlocal shown
        present = home.credentials()
        if present == shown:
            return None
        shown = present
        return _configuration(present)

    # The stubs do not know that None means "no change".
    fetcher = cast("Callable[[], grpc.ServerCertificateConfiguration]", renewed)
    return grpc.dynamic_ssl_server_credentials(_configuration(shown), fetcher, require_client_authentication=True)


def _configuration(shown: Credentials) -> grpc.ServerCertificateConfiguration:
    pair = (shown.key_pem, shown.certificate_pem)
    return grpc.ssl_server_certificate_configuration([pair], root_certificates=shown.authority_pem)
