"""Peer-to-peer file transfer over real gRPC connections, directly and through the relay."""

from __future__ import annotations

import os
import shutil

import pytest
from peer_sites import connected, peer_trial


@pytest.mark.parametrize("listening", [("berlin",), ()], ids=["straight", "through the relay"])
async def test_a_file_arrives_as_it_was_sent(tmp_path, listening):
    content = os.urandom(3_000_000)
    (tmp_path / "state").write_bytes(content)
    async with peer_trial(tmp_path, listening=listening, dialling=("anna", *({"berlin"} - {*listening}))) as trial:
        async with connected(trial.homes["anna"]) as anna, connected(trial.homes["berlin"]) as berlin:
            assert bool(berlin.peer_transport.record.address) == bool(listening)
            exchange = await trial.exchange(anna, berlin)
            await anna.peer_transport.send(exchange, "berlin", tmp_path / "state")
            async for arrival in berlin.peer_transport.arrivals(exchange):
                assert (arrival.sender, arrival.path.read_bytes()) == ("anna", content)
                break
            # Said again, as after a reconnection, it does not leave again.
            left = anna.worker.progress
            assert left > len(content)
            await anna.peer_transport.send(exchange, "berlin", tmp_path / "state")
            assert anna.worker.progress - left < 1000
            (tmp_path / "other").write_bytes(b"something else")
            await anna.peer_transport.send(exchange, "berlin", tmp_path / "other")
            assert [arrival.path.read_bytes() for arrival in berlin.peer_transport.arrived(exchange)] == [content]


@pytest.mark.parametrize("listening", [("berlin",), ()], ids=["straight", "through the relay"])
async def test_what_the_receiver_has_lost_is_sent_again_if_the_server_says_so(tmp_path, listening):
    (tmp_path / "state").write_bytes(b"a model")
    async with peer_trial(tmp_path, listening=listening, dialling=("anna", *({"berlin"} - {*listening}))) as trial:
        async with connected(trial.homes["anna"]) as anna:
            async with connected(trial.homes["berlin"]) as berlin:
                exchange = await trial.exchange(anna, berlin)
                await anna.peer_transport.send_again(
                    exchange, "berlin", tmp_path / "state"
                )  # it has yet to be sent at all
                await anna.peer_transport.send(exchange, "berlin", tmp_path / "state")
                async for _ in berlin.peer_transport.arrivals(exchange):
                    break
            shutil.rmtree(trial.homes["berlin"].peers / "in")
            async with connected(trial.homes["berlin"]) as berlin:
                for line in (anna, berlin):
                    trial.expect(exchange, line, (anna, berlin))
                assert not berlin.peer_transport.arrived(exchange)
                await anna.peer_transport.send_again(exchange, "berlin", tmp_path / "state")
                async for arrival in berlin.peer_transport.arrivals(exchange):
                    assert arrival.path.read_bytes() == b"a model"
                    break
