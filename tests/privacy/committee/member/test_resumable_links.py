"""Frames arrive once and in order across broken connections, within a bounded window."""

import random

import pytest
from foedus.errors import AccessDenied, ConnectionFailed, ProtocolError
from foedus.privacy.committee.member import replay, resumable
from foedus.privacy.committee.member.links import open_pipe
from foedus.privacy.committee.member.replay import WINDOW_BYTES, ReplayBuffer
from foedus.privacy.committee.member.resumable import ResumableLink


@pytest.mark.parametrize("seed", range(5))
def test_frames_arrive_once_and_in_order_whenever_connections_break(monkeypatch, seed):
    monkeypatch.setattr(replay, "WINDOW_BYTES", 1000)
    monkeypatch.setattr(replay, "ACKNOWLEDGE_BYTES", 300)
    rng, ends, wires = random.Random(seed), [ReplayBuffer(), ReplayBuffer()], [[], []]
    frames = [[rng.randbytes(rng.randint(1, 99)) for _ in range(count)] for count in (100, 20)]
    waiting, received = [list(each) for each in frames], [[], []]
    for _ in range(4000):
        side, draw = rng.randrange(2), rng.random()
        if waiting[side] and ends[side].has_room:
            ends[side].add(waiting[side].pop(0))
        if draw < 0.03:
            wires = [[], []]
            for end in ends:
                end.resume()
        elif draw < 0.6:
            wires[side] += filter(None, [ends[side].take_packet()])
        elif wires[side]:
            received[side] += filter(None, [ends[1 - side].accept_packet(wires[side].pop(0))])
    assert received == frames


def test_withheld_acknowledgements_stop_the_sender_at_the_window():
    buffer, frame, sent = ReplayBuffer(), bytes(1 << 20), 0
    while buffer.has_room and sent < 2 * WINDOW_BYTES:
        buffer.add(frame)
        buffer.take_packet()
        sent += len(frame)
    assert sent == WINDOW_BYTES
    assert sent - replay.ACKNOWLEDGE_BYTES > 1e9 / 8 * 0.2  # 1 Gbit/s on two legs of 100 ms
    buffer.accept_packet((2).to_bytes(8))
    assert buffer.has_room


@pytest.mark.parametrize(
    ("packet", "reason"),
    [
        ((0).to_bytes(8), "0 frames were acknowledged"),
        ((3).to_bytes(8), "3 frames were acknowledged"),
        ((1).to_bytes(8) + (1).to_bytes(8) + b"x", "in place of frame 0"),
        (bytes(7), "malformed"),
        (bytes(16), "malformed"),
    ],
    ids=["withdrawn", "unsent", "gap", "short", "empty"],
)
def test_a_packet_with_impossible_numbers_is_refused(packet, reason):
    buffer = ReplayBuffer()
    for frame in (b"a", b"b"):
        buffer.add(frame)
        buffer.take_packet()
    buffer.accept_packet((1).to_bytes(8))
    with pytest.raises(ProtocolError, match=reason):
        buffer.accept_packet(packet)


async def test_a_link_repeats_the_same_bytes_until_it_is_denied(monkeypatch):
    monkeypatch.setattr(resumable, "RETRY_SECONDS", 0)
    (first, first_peer), (second, second_peer) = open_pipe(), open_pipe()
    attempts = [first, ConnectionFailed("no route"), second, AccessDenied("the job is over")]

    async def connect():
        if isinstance(attempts[0], Exception):
            raise attempts.pop(0)
        return attempts.pop(0)

    link = ResumableLink(connect)
    for frame in (b"arrived", b"lost"):
        await link.send(frame)
        packet = await first_peer.receive()
    first_peer.close()
    assert await second_peer.receive() == bytes(8)
    await second_peer.send((1).to_bytes(8))
    assert await second_peer.receive() == packet
    second_peer.close()
    with pytest.raises(AccessDenied, match="the job is over"):
        await link.receive()
