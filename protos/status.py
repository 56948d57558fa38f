"""Conversion between errors and gRPC statuses, so that the client raises the same error class as the server."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final
from urllib.parse import quote, unquote

import grpc

from ..core import extensions
from ..errors import (
    AccessDenied,
    ConnectionFailed,
    CorruptTransfer,
    FoedusError,
    MessageTooLarge,
    NotFound,
    PeerUntrusted,
    ProtocolError,
    RateLimited,
    RoundFailed,
    RunStateError,
    ServerUnreachable,
    VersionMismatch,
    error_classes,
)
from .address import TUNNEL_FOLDER_PREFIX, describe_ignored_proxy

CODE_KEY: Final = "foedus-code"
HINT_KEY: Final = "foedus-hint"
TIME_KEY: Final = "foedus-time"  # the server's clock, Unix seconds, in the trailing metadata of every admitted call
MAX_MESSAGE_LENGTH: Final = 2000
MAX_HINT_LENGTH: Final = 500
TLS_PROXY_HINT: Final = (
    "the proxy must pass TLS through: use a TCP load balancer (nginx 'stream' or HAProxy 'mode tcp', both without "
    "'ssl'), or exempt the server from TLS inspection; if neither is possible, the server needs a wss:// address"
)

_PRINTABLE = "".join(chr(c) for c in range(0x20, 0x7F) if chr(c) != "%")

# Error classes for statuses without a foedus code, which come from gRPC itself or from a proxy.
_ERROR_BY_STATUS: dict[grpc.StatusCode, type[FoedusError]] = {
    grpc.StatusCode.ABORTED: RoundFailed,
    grpc.StatusCode.ALREADY_EXISTS: RunStateError,
    grpc.StatusCode.CANCELLED: ConnectionFailed,
    grpc.StatusCode.DATA_LOSS: CorruptTransfer,
    grpc.StatusCode.DEADLINE_EXCEEDED: ServerUnreachable,
    grpc.StatusCode.FAILED_PRECONDITION: RunStateError,
    grpc.StatusCode.INVALID_ARGUMENT: ProtocolError,
    grpc.StatusCode.NOT_FOUND: NotFound,
    grpc.StatusCode.OUT_OF_RANGE: ProtocolError,
    grpc.StatusCode.PERMISSION_DENIED: AccessDenied,
    grpc.StatusCode.RESOURCE_EXHAUSTED: RateLimited,
    grpc.StatusCode.UNAUTHENTICATED: PeerUntrusted,
    grpc.StatusCode.UNAVAILABLE: ServerUnreachable,
    grpc.StatusCode.UNIMPLEMENTED: VersionMismatch,
}
# gRPC also says "handshake", "SSL" and even "certificate" when a handshake times out, is reset or meets plain HTTP.
_CERTIFICATE_FAILURE = re.compile(
    r"certificate[ _]verify[ _]failed|not in peer certificate|verification check failed"
    r"|alert[ _](\w+[ _])?(certificate|unknown[ _]ca)",
    re.IGNORECASE,
)


def to_status(error: FoedusError) -> tuple[grpc.StatusCode, str, tuple[tuple[str, str], ...]]:
    """Return the status code, message and trailing metadata that end a call with this error."""
    metadata = [(CODE_KEY, error.code)]
    if error.hint:
        metadata.append((HINT_KEY, quote(error.hint[:MAX_HINT_LENGTH], safe=_PRINTABLE)))
    return grpc.StatusCode[error.grpc_status], str(error)[:MAX_MESSAGE_LENGTH], tuple(metadata)


def from_rpc_error(error: grpc.RpcError) -> FoedusError:
    """Rebuild the server's error. Transport failures and a newer server's unknown codes are mapped by status."""
    status, details, metadata = _unpack_error(error)
    named = error_classes().get(metadata.get(CODE_KEY, ""))
    hint = unquote(metadata.get(HINT_KEY, ""))
    if named is not None:
        return named(details, hint=hint)
    if TUNNEL_FOLDER_PREFIX in details and (failure := extensions.tunnel.find_failure(details)):
        return failure
    if status is grpc.StatusCode.UNAVAILABLE and _CERTIFICATE_FAILURE.search(details):
        return PeerUntrusted(
            f"the secure connection was refused: {details}",
            hint=(
                "check that this certificate and the server belong to the same federation, and that both "
                "clocks are correct"
            ),
        )
    if status is grpc.StatusCode.RESOURCE_EXHAUSTED and "larger than max" in details:
        return MessageTooLarge(details)
    kind = _ERROR_BY_STATUS.get(status, FoedusError)
    if kind is ServerUnreachable:
        return kind(f"the server did not answer: {details}", hint=hint or _unreachable_hint(details))
    return kind(details or f"the gRPC call ended with {status.name}", hint=hint)


def _unreachable_hint(details: str) -> str:
    if "WRONG_VERSION_NUMBER" in details:
        hint = "the answer was not TLS: check the port and any proxy"
    elif "handshake" in details.lower():
        hint = "the TLS handshake timed out or was cut off: check the server's load, and any firewall or proxy"
    elif "failed to connect" in details and "Socket closed" in details:
        # Under TLS 1.3, a client whose certificate is rejected only sees the connection close.
        hint = "the connection was closed at once: check whether this certificate is expired or revoked, and any proxy"
    else:
        hint = "check the server's address, the network and any proxy"
    return hint if TUNNEL_FOLDER_PREFIX in details else "; ".join(filter(None, (hint, describe_ignored_proxy())))


def _unpack_error(error: Any) -> tuple[grpc.StatusCode, str, dict[str, str]]:
    """Extract the status, details and metadata from the error of an asynchronous or blocking call."""
    if not callable(getattr(error, "code", None)):
        return grpc.StatusCode.UNKNOWN, str(error), {}
    pairs: Iterable[tuple[str, str | bytes]] = error.trailing_metadata() or ()
    metadata = {key: value for key, value in pairs if isinstance(value, str)}
    return error.code() or grpc.StatusCode.UNKNOWN, error.details() or "", metadata
