"""The simulated peer transport gives the same guarantees as the real one."""

from __future__ import annotations

import asyncio

import pytest
from foedus.errors import AccessDenied, MessageTooLarge, StaleRound
from foedus.privacy.peers.envelopes import ExchangeId
from foedus.simulations.virtual.peer_transport import PeerNetwork

EXCHANGE = ExchangeId("run", 1)


def members(office, *sites):
    cards = {site: office.attach(site).record for site in sites}
    for site in sites:
        office.attach(site).expect(EXCHANGE, cards, 100)
    return [office.attach(site) for site in sites]


def written(folder, content):
    path = folder / "state"
    path.write_bytes(content)
    return path


async def test_what_is_sent_arrives_and_is_kept(tmp_path):
    a, b, c = members(PeerNetwork(tmp_path / "post"), "a", "b", "c")
    following = aiter(b.arrivals(EXCHANGE))
    first = asyncio.ensure_future(anext(following))
    await a.send(EXCHANGE, "b", written(tmp_path, b"of a"))
    assert (await first).path.read_bytes() == b"of a"
    await c.send(EXCHANGE, "b", written(tmp_path, b"of c"))
    assert (await anext(following)).sender == "c"
    assert [(arrival.sender, arrival.path.read_bytes()) for arrival in b.arrived(EXCHANGE)] == [
        ("a", b"of a"),
        ("c", b"of c"),
    ]
    assert not a.arrived(EXCHANGE)


async def test_a_forgotten_round_is_over(tmp_path):
    a, b = members(PeerNetwork(tmp_path / "post"), "a", "b")
    await a.send(EXCHANGE, "b", written(tmp_path, b"of a"))
    (arrival,) = b.arrived(EXCHANGE)
    following = asyncio.ensure_future(listed(b))
    await asyncio.sleep(0)
    b.forget("run", 1)
    assert await following == ["a"]
    assert not arrival.path.exists()
    await a.send(EXCHANGE, "b", written(tmp_path, b"late"))
    assert b.arrived(EXCHANGE) == ()
    a.forget("run", 1)
    with pytest.raises(StaleRound):
        await a.send(EXCHANGE, "b", written(tmp_path, b"late"))


async def listed(post):
    return [arrival.sender async for arrival in post.arrivals(EXCHANGE)]


async def test_a_line_may_lose_parcels(tmp_path):
    async def lossy(sender, receiver, num_bytes):
        return sender != "a"

    a, b = members(PeerNetwork(tmp_path / "post", lossy), "a", "b")
    await a.send(EXCHANGE, "b", written(tmp_path, b"of a"))
    await b.send(EXCHANGE, "a", written(tmp_path, b"of b"))
    assert b.arrived(EXCHANGE) == ()
    assert len(a.arrived(EXCHANGE)) == 1


async def test_strangers_and_what_is_too_large_are_refused(tmp_path):
    office = PeerNetwork(tmp_path / "post")
    a, _ = members(office, "a", "b")
    with pytest.raises(AccessDenied, match="'c' is not a peer"):
        await a.send(EXCHANGE, "c", written(tmp_path, b"of a"))
    with pytest.raises(MessageTooLarge):
        await a.send(EXCHANGE, "b", written(tmp_path, bytes(101)))
