"""The server's end of the tunnel, between a plain WebSocket client and a TCP server that stands in for gRPC."""

import asyncio
import socket
from contextlib import asynccontextmanager, suppress

import pytest
from foedus.errors import ConfigError
from foedus.extensions.tunnel import pipe
from foedus.extensions.tunnel.relay import open_relay
from loopback import until
from services import reserve_port
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

CHUNK = bytes(pipe.CHUNK_BYTES)
TOO_MUCH = 256 << 20  # the kernel's buffers hold a few MB


@asynccontextmanager
async def open_ends(path="/", headers=None):
    """Yield the WebSocket, the reader and the writer at gRPC's port, and the origins."""
    accepted, origins, port = asyncio.Queue(), {}, reserve_port()
    target = await asyncio.start_server(lambda *streams: accepted.put_nowait(streams), "127.0.0.1", 0)
    async with (
        target,
        open_relay(f"127.0.0.1:{port}", "127.0.0.1", target.sockets[0].getsockname()[1], [], origins),
        connect(f"ws://127.0.0.1:{port}{path}", proxy=None, additional_headers=headers, close_timeout=0) as websocket,
    ):
        reader, writer = await accepted.get()
        try:
            yield websocket, reader, writer, origins
        finally:
            if not writer.is_closing():
                writer.transport.abort()
            websocket.transport.abort()


async def test_a_request_cannot_choose_the_target_or_its_origin():
    with socket.create_server(("127.0.0.1", 0)) as other:
        other.setblocking(False)
        elsewhere = f"127.0.0.1:{other.getsockname()[1]}"
        headers = {"X-Forwarded-Host": elsewhere, "X-Forwarded-For": "192.0.2.7"}
        async with open_ends(f"/{elsewhere}?target={elsewhere}", headers) as (websocket, reader, writer, origins):
            await websocket.send(b"up")
            writer.write(b"down")
            assert (await reader.readexactly(2), await websocket.recv()) == (b"up", b"down")
            assert origins == {f"ipv4:127.0.0.1:{writer.get_extra_info('peername')[1]}": "ipv4:127.0.0.1:0"}
            await websocket.close()
            assert await reader.read() == b""
            await until(lambda: not origins)
        with pytest.raises(BlockingIOError):
            other.accept()


@pytest.mark.parametrize(
    ("headers", "status"), [("", b"200"), ("Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n", b"426")]
)
async def test_a_health_check_passes_but_a_websocket_without_upgrade_does_not(headers, status):
    async with open_ends() as (websocket, _, _, origins):
        reader, writer = await asyncio.open_connection(*websocket.remote_address)
        writer.write(f"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n{headers}\r\n".encode())
        assert (await reader.read()).split()[1] == status
        assert len(origins) == 1
        writer.close()


async def test_the_last_bytes_arrive_before_the_connection_closes():
    async with open_ends() as (websocket, _, writer, _):
        writer.write(CHUNK * 40)
        writer.close()
        assert sum([len(data) async for data in websocket]) == 40 * len(CHUNK)


@pytest.mark.parametrize("stalled", ["server", "site"])
async def test_a_stalled_receiver_stops_the_sender_and_then_loses_its_connection(monkeypatch, stalled):
    monkeypatch.setattr(pipe, "STALL_SECONDS", 0.3)
    async with open_ends() as (websocket, _, writer, origins):
        await until(lambda: origins)
        num_sent = 0
        with suppress(ConnectionError, ConnectionClosed):
            while num_sent < TOO_MUCH:
                if stalled == "server":
                    await websocket.send(CHUNK)
                else:
                    writer.write(CHUNK)
                    await writer.drain()
                num_sent += len(CHUNK)
        assert num_sent < TOO_MUCH / 2
        await until(lambda: not origins)


async def test_a_message_beyond_the_limit_is_not_passed_on():
    async with open_ends() as (websocket, reader, _, _):
        with suppress(ConnectionClosed):
            await websocket.send(CHUNK + b"x")
        assert await reader.read() == b""


async def test_a_busy_port_names_its_key():
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(ConfigError, match="cannot listen") as caught:
        async with open_relay(f"127.0.0.1:{taken.getsockname()[1]}", "127.0.0.1", 1, [], {}):
            pass
    assert "tunnel_listen" in caught.value.hint
