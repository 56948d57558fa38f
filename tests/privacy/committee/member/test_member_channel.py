"""The encrypted channel between members, over in-memory links that a test can tamper with."""

import asyncio
import os
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import ConnectionFailed, ProtocolError
from foedus.privacy.committee.member import channel as channel_module
from foedus.privacy.committee.member.allowance import MIN_BYTES_PER_SECOND, WaitAllowance
from foedus.privacy.committee.member.channel import MAX_BUFFERED_MESSAGES, MemberChannel
from foedus.privacy.committee.member.cipher import Handshake
from foedus.privacy.committee.member.links import FRAME_DATA_BYTES, LARGE_FRAME_DATA_BYTES, PIPE_FRAMES, open_pipe
from foedus.privacy.committee.mpc.channel import MAX_BUFFERED_BYTES, MAX_MESSAGE_BYTES, Stopped

JOB = bytes(range(32))


def public(key):
    return key.public_key().public_bytes_raw()


@dataclass
class Tampered:
    """A link whose sent frames pass through ``edit(index, frames)``, which returns the frames to deliver."""

    link: object
    edit: object
    frames: list = field(default_factory=list)

    async def send(self, frame):
        self.frames.append(frame)
        for edited in self.edit(len(self.frames) - 1, self.frames):
            await self.link.send(edited)

    async def receive(self):
        return await self.link.receive()

    def close(self):
        self.link.close()


@asynccontextmanager
async def connected(edit=lambda index, frames: [frames[index]], silence=60.0):
    """The channels of members 0 and 1, and the link on which member 0 sends."""
    keys, ends = [Ed25519PrivateKey.generate() for _ in range(2)], open_pipe()
    links = [Tampered(ends[0], edit), ends[1]]
    channels = [MemberChannel(position, silence) for position in range(2)]
    carriers = [
        asyncio.create_task(
            channels[i].carry(asyncio.sleep(0, links[i]), Handshake(JOB, i, 1 - i), keys[i], public(keys[1 - i]))
        )
        for i in range(2)
    ]
    try:
        yield *channels, links[0]
    finally:
        for channel, carrier in zip(channels, carriers, strict=True):
            channel.stop()
            carrier.cancel()
        await asyncio.gather(*carriers, return_exceptions=True)


async def test_messages_arrive_in_order_per_lane_and_the_link_shows_only_sizes():
    secret = b"a secret share! "
    messages = [b"", secret, secret * (FRAME_DATA_BYTES // 16), os.urandom(2 * FRAME_DATA_BYTES + 1)]
    async with connected() as (first, second, link):
        first.send(1, 7, b"other lane")
        for message in messages:
            first.send(1, 0, memoryview(message))
        assert await asyncio.to_thread(lambda: [second.receive(0, 0) for _ in messages]) == messages
        assert second.receive(0, 7) == b"other lane"
    assert not any(secret in frame for frame in link.frames)


@asynccontextmanager
async def scripted_peer(*frames):
    """Member 0's channel after member 1 has sent these plaintext frames, and a function that reads its next frame."""
    key = Ed25519PrivateKey.generate()
    near, far = open_pipe()
    channel = MemberChannel(0, 10.0)
    carrier = asyncio.create_task(channel.carry(asyncio.sleep(0, near), Handshake(JOB, 0, 1), key, public(key)))
    handshake = Handshake(JOB, 1, 0)
    await far.send(handshake.greet(key))
    sending, receiving = handshake.accept(await far.receive(), public(key))
    for frame in frames:
        await far.send(sending.encrypt(frame))

    async def read():
        return receiving.decrypt(await far.receive())

    try:
        yield channel, read
    finally:
        carrier.cancel()
        await asyncio.gather(carrier, return_exceptions=True)


BATCH = b"\3\0" + b"\0\0\0\0\3one" + b"\7\0\0\0\0"


async def test_small_messages_share_a_frame():
    async with scripted_peer(b"\1\0ready") as (channel, read):
        assert await asyncio.to_thread(channel.receive, 1, 0) == b"ready"
        channel.send(1, 0, b"one")
        channel.send(1, 7, b"")
        channel.end()
        for frame in (BATCH, b"\2\0"):
            assert await read() == frame


async def test_held_messages_are_sent_when_the_program_waits(monkeypatch):
    def exchange(channel, peer):
        received = []
        for step in range(3):
            channel.send(peer, 0, bytes([step]))
            received.append(channel.receive(peer, 0))
        channel.end()
        return received

    monkeypatch.setattr(channel_module, "MAX_HELD_SECONDS", 3600)
    async with connected(silence=10.0) as (first, second, _):
        results = await asyncio.gather(asyncio.to_thread(exchange, first, 1), asyncio.to_thread(exchange, second, 0))
    assert results == [[b"\0", b"\1", b"\2"]] * 2


@pytest.mark.parametrize("frame", [BATCH[:2], BATCH[:9], BATCH[:-1], BATCH + b"\0", b"\4\0"])
async def test_a_malformed_batch_stops_the_receiver(frame):
    async with scripted_peer(frame) as (channel, _):
        with pytest.raises(Stopped, match="malformed"):
            await asyncio.to_thread(channel.receive, 1, 9)


async def test_two_members_that_send_the_largest_messages_before_receiving_do_not_deadlock():
    def program(channel, peer):
        for _ in range(3):
            channel.send(peer, 1, bytes(MAX_MESSAGE_BYTES))
        return [len(channel.receive(peer, 1)) for _ in range(3)]

    async with connected() as (first, second, _):
        sizes = await asyncio.gather(asyncio.to_thread(program, first, 1), asyncio.to_thread(program, second, 0))
    assert sizes == [[MAX_MESSAGE_BYTES] * 3] * 2


EDITS = {  # frame 0 is the greeting, and frame 1 is delivered unchanged
    "altered": lambda i, frames: [bytes([frames[i][0] ^ 1]) + frames[i][1:] if i == 2 else frames[i]],
    "truncated": lambda i, frames: [frames[i][:-1] if i == 2 else frames[i]],
    "replayed": lambda i, frames: [frames[1] if i == 2 else frames[i]],
    "dropped": lambda i, frames: [] if i == 2 else [frames[i]],
    "reordered": lambda i, frames: {2: [], 3: frames[:1:-1]}.get(i, [frames[i]]),
}


@pytest.mark.parametrize("edit", EDITS)
async def test_a_tampered_frame_stops_the_receiver(edit):
    async with connected(EDITS[edit]) as (first, second, _):
        first.send(1, 0, b"one")
        assert await asyncio.to_thread(second.receive, 0, 0) == b"one"
        first.send(1, 0, b"two")
        first.send(1, 0, bytes(FRAME_DATA_BYTES))
        with pytest.raises(Stopped, match="altered, repeated or reordered") as stopped:
            await asyncio.to_thread(second.receive, 0, 0)
    assert stopped.value.peer == 0


def test_a_greeting_is_bound_to_its_signer_its_job_and_its_link():
    key, other = Ed25519PrivateKey.generate(), Ed25519PrivateKey.generate()
    greeting = Handshake(JOB, 0, 1).greet(key)
    Handshake(JOB, 1, 0).accept(greeting, public(key))
    forgeries = [
        Handshake(JOB, 0, 1).greet(other),
        Handshake(bytes(32), 0, 1).greet(key),
        Handshake(JOB, 0, 2).greet(key),
        Handshake(JOB, 1, 0).greet(key),
        Handshake(JOB, 0, 1).greet(key)[:32] + greeting[32:],
        greeting[:40],
    ]
    for forgery in forgeries:
        with pytest.raises(ProtocolError, match="handshake is invalid"):
            Handshake(JOB, 1, 0).accept(forgery, public(key))


def test_frames_cannot_be_reflected_or_replayed_into_a_repetition_of_the_same_job():
    key = Ed25519PrivateKey.generate()
    sender, receiver, repeated = Handshake(JOB, 0, 1), Handshake(JOB, 1, 0), Handshake(JOB, 1, 0)
    sending, own_receiving = sender.accept(receiver.greet(key), public(key))
    frame = sending.encrypt(b"share")
    assert receiver.accept(sender.greet(key), public(key))[1].decrypt(frame) == b"share"
    for cipher in (own_receiving, repeated.accept(sender.greet(key), public(key))[1]):
        with pytest.raises(ProtocolError):
            cipher.decrypt(frame)


@pytest.mark.parametrize(
    ("size", "count"),
    [(MAX_MESSAGE_BYTES, MAX_BUFFERED_BYTES // MAX_MESSAGE_BYTES + 1), (0, MAX_BUFFERED_MESSAGES + 1)],
)
async def test_a_flood_on_an_unread_lane_stops_the_receiver_and_names_the_sender(size, count):
    def send_flood(channel):
        with suppress(Stopped):
            for _ in range(count):
                channel.send(1, 9, bytes(size))

    async with connected() as (first, second, _):
        flood = asyncio.create_task(asyncio.to_thread(send_flood, first))
        with pytest.raises(Stopped, match="more than the protocol allows") as stopped:
            await asyncio.to_thread(second.receive, 0, 0)
        first.stop()
        await flood
    assert stopped.value.peer == 0


async def test_an_oversized_message_is_refused_before_it_is_complete(monkeypatch):
    async with connected() as (first, second, _):
        first.send(1, 0, bytes(8 * FRAME_DATA_BYTES))
        monkeypatch.setattr(channel_module, "MAX_MESSAGE_BYTES", FRAME_DATA_BYTES)
        with pytest.raises(Stopped, match="a message has more than"):
            await asyncio.to_thread(second.receive, 0, 0)
        assert second.progress == FRAME_DATA_BYTES


@pytest.mark.parametrize(("rate", "grows"), [(1, True), (1e15, False)])
async def test_frames_grow_only_on_a_fast_link(monkeypatch, rate, grows):
    monkeypatch.setattr(channel_module, "FAST_AFTER_BYTES", 2 * FRAME_DATA_BYTES)
    monkeypatch.setattr(channel_module, "FAST_BYTES_PER_SECOND", rate)
    message = os.urandom(2 * LARGE_FRAME_DATA_BYTES)
    async with connected() as (first, second, link):
        first.send(1, 0, message)
        assert await asyncio.to_thread(second.receive, 0, 0) == message
    assert [len(frame) // FRAME_DATA_BYTES for frame in link.frames[1:]] == ([1, 1, 4, 2] if grows else [1] * 8)


async def test_a_peer_that_has_ended_stops_only_a_program_that_needs_more_from_it():
    async with connected() as (first, second, _):
        first.send(1, 0, b"last")
        first.end()
        with pytest.raises(Stopped, match="member 0 left"):
            await asyncio.to_thread(second.receive, 0, 1)
        assert second.receive(0, 0) == b"last"


async def test_a_broken_link_stops_a_program_that_waits_for_another_peer():
    async with connected() as (_, second, link):
        waiting = asyncio.create_task(asyncio.to_thread(second.receive, 3, 0))
        link.close()
        with pytest.raises(Stopped, match="link to member 0 failed") as stopped:
            await waiting
    assert (stopped.value.peer, stopped.value.timed_out) == (0, False)


async def test_silence_times_out():
    async with connected(silence=0.01) as (_, second, _):
        with pytest.raises(Stopped, match="silent or too slow") as stopped:
            await asyncio.to_thread(second.receive, 0, 0)
    assert (stopped.value.peer, stopped.value.timed_out) == (0, True)


@pytest.mark.parametrize(
    ("bytes_per_second", "messages_per_second", "lasts"),
    [(0, 0, 120), (1, 0, 121), (MIN_BYTES_PER_SECOND // 2, 0, 239), (32_000, 0, None), (100, 2, None)],
)
def test_a_slow_link_never_times_out_but_a_trickle_does(bytes_per_second, messages_per_second, lasts):
    allowance, expired = WaitAllowance(120.0), []
    allowance.earn(10**9)  # earlier speed saves up nothing
    for second in range(1, 10_000):
        allowance.spend(1.0)
        allowance.earn(bytes_per_second, messages_per_second)
        if allowance.remaining <= 0:
            expired.append(second)
    assert min(expired, default=None) == (lasts and pytest.approx(lasts, abs=1))


def test_a_member_outwaits_a_large_message_on_the_slow_link_between_two_others():
    allowance, size = WaitAllowance(120.0), 5 << 20
    for _ in range(10):
        allowance.expect_messages(size)
    allowance.spend(size / 32_000)  # 256 kbit/s
    assert 0 < allowance.remaining < size / MIN_BYTES_PER_SECOND


async def test_a_full_pipe_holds_back_its_sender_and_delivers_what_it_holds_after_a_break():
    near, far = open_pipe()
    sends = [asyncio.create_task(near.send(bytes([index]))) for index in range(PIPE_FRAMES + 1)]
    await asyncio.wait(sends[:-1])
    assert not sends[-1].done()
    near.close()
    assert [await far.receive() for _ in range(PIPE_FRAMES)] == [bytes([index]) for index in range(PIPE_FRAMES)]
    for broken in (sends[-1], far.receive(), far.send(b"x")):
        with pytest.raises(ConnectionFailed):
            await broken
