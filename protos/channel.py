"""Mutual TLS channels, and the gRPC options of clients and servers."""

from __future__ import annotations

from typing import Any, Final

import grpc

from ..core import extensions
from .address import get_host_and_port, is_tunnelled, split_address
from .link import DOWNLOAD_WINDOW_BYTES, UPLOAD_WINDOW_BYTES
from .server_name import SERVER_NAME as SERVER_NAME
from .server_name import ServerChannel

CHUNK_BYTES: Final = 1 << 20  # largest chunk of a file transfer
SECURE_BYTES: Final = 4 << 20  # largest secure aggregation message
MAX_MESSAGE_BYTES: Final = SECURE_BYTES + 64 * 1024
KEEPALIVE_MS: Final = 20_000

_SHARED: Final = (
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    # Fewer frames cost less CPU. Much larger ones would delay window updates on a slow link until pings time out.
    ("grpc.http2.max_frame_size", 64 << 10),
    # Encrypt and decrypt in the thread that has the data. Handing it to another thread costs more than it saves.
    ("grpc.secure_endpoint.encryption_offload_threshold", 2 * MAX_MESSAGE_BYTES),
    ("grpc.secure_endpoint.decryption_offload_threshold", 2 * MAX_MESSAGE_BYTES),
    # After a fast transfer, an idle connection would otherwise keep a read buffer of megabytes.
    ("grpc.experimental.tcp_max_read_buffer_size", 64 << 10),
)

# HTTP proxies (https_proxy, no_proxy) are followed, as is gRPC's default.
CHANNEL_OPTIONS: Final[tuple[tuple[str, Any], ...]] = (
    *_SHARED,
    ("grpc.ssl_target_name_override", SERVER_NAME),
    # A fixed window: the pings that probe for bandwidth would time out behind a download on a slow link.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", DOWNLOAD_WINDOW_BYTES),
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    # Also sets TCP_USER_TIMEOUT, which would end an upload while a proxy before a slow link drains its buffer.
    ("grpc.keepalive_timeout_ms", 60_000),
    ("grpc.http2.ping_timeout_ms", 10_000),  # this one ends a connection whose ping goes unanswered
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", 500),
    # min_reconnect_backoff_ms keeps its default of 20 s: despite its name, it is the connection timeout.
    ("grpc.max_reconnect_backoff_ms", 10_000),
    # A renewed certificate gets a connection of its own instead of an old one from the pool.
    ("grpc.use_local_subchannel_pool", 1),
)

# These options allow the client's keepalive pings, which gRPC's defaults answer by closing the connection.
SERVER_OPTIONS: Final[tuple[tuple[str, Any], ...]] = (
    # A fixed window bounds the memory of each stream. Uploads that need more use several connections (see ``link``).
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", UPLOAD_WINDOW_BYTES),
    *_SHARED,
    ("grpc.keepalive_time_ms", KEEPALIVE_MS),
    # Longer than the channel's, because the server's ping may wait behind the channel's larger window.
    ("grpc.keepalive_timeout_ms", 40_000),
    ("grpc.http2.ping_timeout_ms", 40_000),
    ("grpc.keepalive_permit_without_calls", 1),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
    ("grpc.http2.max_ping_strikes", 0),
    # Two servers on one port would share its callers at random.
    ("grpc.so_reuseport", 0),
)


def secure_channel(
    address: str,
    *,
    authority_pem: bytes,
    key_pem: bytes,
    certificate_pem: bytes,
    name: str = SERVER_NAME,
    call_credentials: grpc.CallCredentials | None = None,
) -> grpc.aio.Channel:
    """Create a channel that accepts only a peer certified as ``name`` by ``authority_pem``.

    The channel connects on the first call. The caller must close it. ``call_credentials`` add metadata to each call.
    To reach the server through an ingress, pass the result to ``select_server_name``, as ``ServerLocator`` does.

    Raises:
        ConfigError: The address is not ``host:port``, nor ``wss://host/path`` for the server.
    """
    (get_host_and_port if name == SERVER_NAME else split_address)(address)
    # With an explicit scheme, a host such as "unix" cannot select another resolver.
    target = f"unix:{extensions.tunnel.open_local_end(address)}" if is_tunnelled(address) else f"dns:///{address}"
    credentials = grpc.ssl_channel_credentials(authority_pem, key_pem, certificate_pem)
    if call_credentials is not None:
        credentials = grpc.composite_channel_credentials(credentials, call_credentials)

    def open_connection(sent_name: str, window_bytes: int) -> grpc.aio.Channel:
        options = {
            **dict(CHANNEL_OPTIONS),
            "grpc.ssl_target_name_override": sent_name,  # both sent as the SNI and required in the certificate
            "grpc.http2.lookahead_bytes": window_bytes,
        }
        return grpc.aio.secure_channel(target, credentials, options=list(options.items()))

    if name == SERVER_NAME:
        return ServerChannel(address, open_connection)
    return open_connection(name, DOWNLOAD_WINDOW_BYTES)
