"""Peer authentication: a site rejects forged peer records and messages from outsiders, sites and the server."""

from __future__ import annotations

import asyncio
import io
import time
from dataclasses import replace

import grpc
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.client_sdk.storage.home import Credentials as SiteCredentials
from foedus.errors import (
    AccessDenied,
    CorruptTransfer,
    MessageTooLarge,
    NotFound,
    PeerUntrusted,
    ProtocolError,
    ServerUnreachable,
    SiteVeto,
    StaleRound,
)
from foedus.privacy.peers.envelopes import ExchangeId, encrypt_file, sign_header
from foedus.privacy.peers.records import sign_peer_record
from foedus.privacy.pki import certificates as c
from foedus.privacy.pki.anonymous import anonymous_certificate
from foedus.privacy.pki.identity import Identity
from foedus.protos.channel import CHANNEL_OPTIONS, SERVER_NAME
from foedus.protos.status import from_rpc_error
from foedus.protos.v1 import common_pb2, peers_pb2, peers_pb2_grpc
from peer_sites import MAX_BYTES, connected, peer_trial

CONTENT = b"a model" * 1000
UNREACHABLE = (PeerUntrusted, ServerUnreachable)


async def bring(address, credentials, messages, name="berlin.site.foedus"):
    """Any messages on a stream of ``Deliver``; the replies. On a thread: see ``RawSite.send``."""

    def blocking():
        options = {**dict(CHANNEL_OPTIONS), "grpc.ssl_target_name_override": name}
        secured = grpc.ssl_channel_credentials(
            credentials.authority_pem, credentials.key_pem, credentials.certificate_pem
        )
        with grpc.secure_channel(address, secured, list(options.items())) as channel:
            return list(peers_pb2_grpc.PeerExchangeStub(channel).Deliver(iter(messages), timeout=20))

    try:
        return await asyncio.to_thread(blocking)
    except grpc.RpcError as error:
        raise from_rpc_error(error) from None


def parcel(exchange, sender, receiver, /, content=CONTENT, key=None, **changes):
    """Label and chunk of a parcel that a site has sealed and signed, but for the changes; ``key`` signs instead."""
    body = io.BytesIO()
    source = io.BytesIO(content)
    label = encrypt_file(
        source,
        len(content),
        body.write,
        exchange=exchange,
        sender=sender.peer_transport.record,
        receiver=receiver.peer_transport.record,
    )
    label = sign_header(key or sender.home.signer(), replace(label, **changes))
    return [
        peers_pb2.ParcelMessage(label=label.to_bytes()),
        peers_pb2.ParcelMessage(chunk=common_pb2.Chunk(offset=0, data=body.getvalue())),
    ]


async def test_strangers_are_not_let_in(tmp_path):
    """Nobody is, who has no certificate of the federation as a site: not an operator, not the server itself."""
    async with peer_trial(tmp_path, listening=("berlin",)) as trial, connected(trial.homes["berlin"]) as berlin:
        address, local = berlin.peer_transport.record.address, trial.local
        key, certificate = anonymous_certificate(time.time())
        anonymous = SiteCredentials(local.authority, certificate, key)
        other_key, other = c.new_authority("hearts", time.time(), 1000)
        own = c.new_key_pem()
        anna = Identity("hearts", "site", "anna")
        forged = c.issue(other_key, other, c.new_request(own, "anna"), anna, time.time(), 99)
        for stranger in (anonymous, SiteCredentials(local.authority, forged, own)):
            with pytest.raises(UNREACHABLE):
                await bring(address, stranger, [peers_pb2.ParcelMessage(label=b"?")])
        for role in ("operator", "server"):
            with pytest.raises((AccessDenied, *UNREACHABLE)):
                await bring(address, local.certified(role, "anna"), [peers_pb2.ParcelMessage(label=b"?")])


async def test_policy_is_checked_before_reading(tmp_path):
    async with peer_trial(tmp_path, listening=("berlin",), dialling=("anna",)) as trial:
        home = trial.homes["berlin"]
        home.policy.write_text(home.policy.read_text().replace('"*" = "any"', 'munich = "any"'))
        async with connected(home) as berlin, connected(trial.homes["anna"]) as anna:
            with pytest.raises(SiteVeto, match=r'"anna" = "any" under \[peers\]'):
                await bring(berlin.peer_transport.record.address, trial.homes["anna"].credentials(), [])
            exchange = await trial.exchange(anna, berlin)
            (tmp_path / "state").write_bytes(CONTENT)
            with pytest.raises(SiteVeto):
                await anna.peer_transport.send(exchange, "berlin", tmp_path / "state")
            with pytest.raises(AccessDenied, match="is not an allowed peer of this site"):
                await berlin.peer_transport.send(exchange, "anna", tmp_path / "state")


async def test_a_policy_may_name_the_key_with_which_a_site_signs(tmp_path):
    async with peer_trial(tmp_path, listening=("berlin",), dialling=("anna",)) as trial:
        home, policies = trial.homes["berlin"], {}
        async with connected(home) as berlin, connected(trial.homes["anna"]) as anna:
            for key in (anna.peer_transport.record.id.hex(), "ab" * 16):
                policies[key] = home.policy.read_text().replace('"*" = "any"', f'anna = "{key}"')
            exchange = await trial.exchange(anna, berlin)
            for (key, policy), refusal in zip(policies.items(), (None, SiteVeto), strict=True):
                home.policy.write_text(policy)
                if refusal is None:
                    await bring(
                        berlin.peer_transport.record.address, anna.home.credentials(), parcel(exchange, anna, berlin)
                    )
                else:
                    with pytest.raises(refusal, match=f"expects {key}"):
                        await bring(
                            berlin.peer_transport.record.address,
                            anna.home.credentials(),
                            parcel(exchange, anna, berlin),
                        )


async def test_site_cannot_impersonate_server_or_peer(tmp_path):
    """The site's name makes no difference."""
    async with peer_trial(tmp_path, listening=("foedus.server",), dialling=("anna",)) as trial:
        async with connected(trial.homes["foedus.server"]) as impostor:
            credentials = trial.homes["anna"].credentials()
            for name in (SERVER_NAME, "berlin.site.foedus", "127.0.0.1"):
                with pytest.raises(UNREACHABLE):
                    await bring(impostor.peer_transport.record.address, credentials, [], name)
            with pytest.raises(ProtocolError, match="must begin with its header"):
                await bring(impostor.peer_transport.record.address, credentials, [], "foedus.server.site.foedus")


async def test_tampered_peer_record_is_rejected(tmp_path):
    """It sits between the sites, hands on their cards and certifies their names. It cannot sign for them."""
    async with peer_trial(tmp_path, listening=("berlin",), dialling=("anna",)) as trial:
        async with connected(trial.homes["anna"]) as anna, connected(trial.homes["berlin"]) as berlin:
            exchange = await trial.exchange(anna, berlin)
            card, servers = berlin.peer_transport.record, Ed25519PrivateKey.generate()
            public = servers.public_key().public_bytes_raw()
            (tmp_path / "state").write_bytes(CONTENT)
            for forged in (
                replace(card, exchange_key=bytes(31) + b"\x09"),
                replace(card, address="127.0.0.1:1"),
                replace(card, incarnation=card.incarnation + 1),
                sign_peer_record(
                    servers, "hearts", replace(card, signing_key=public, exchange_key=bytes(31) + b"\x09")
                ),
            ):
                other = replace(exchange, attempt=exchange.attempt + 1)
                anna.peer_transport.expect(other, {"berlin": forged}, MAX_BYTES)
                with pytest.raises(AccessDenied, match="is not an allowed peer of this site"):
                    await anna.peer_transport.send(other, "berlin", tmp_path / "state")
            anna.peer_transport.expect(
                replace(exchange, attempt=3), {"munich": card}, MAX_BYTES
            )  # another site under its name
            with pytest.raises(AccessDenied):
                await anna.peer_transport.send(replace(exchange, attempt=3), "munich", tmp_path / "state")


async def test_invalid_peer_messages_are_rejected(tmp_path):
    async with peer_trial(tmp_path, listening=("berlin",), dialling=("anna", "eve")) as trial:
        async with (
            connected(trial.homes["anna"]) as anna,
            connected(trial.homes["berlin"]) as berlin,
            connected(trial.homes["eve"]) as eve,
        ):
            exchange = await trial.exchange(anna, berlin, eve)
            honest = parcel(exchange, anna, berlin)
            short = peers_pb2.ParcelMessage(chunk=common_pb2.Chunk(offset=0, data=honest[1].chunk.data[:100]))
            flipped = bytes([honest[1].chunk.data[0] ^ 1]) + honest[1].chunk.data[1:]
            wrong = peers_pb2.ParcelMessage(chunk=common_pb2.Chunk(offset=0, data=flipped))
            long = peers_pb2.ParcelMessage(chunk=common_pb2.Chunk(offset=0, data=honest[1].chunk.data + b"!"))
            before = replace(anna.peer_transport.record, incarnation=anna.peer_transport.record.incarnation - 1)
            before = sign_peer_record(anna.home.signer(), "hearts", before)
            cases = [
                (anna, [honest[0], short], CorruptTransfer, "ended after 100 of"),
                (anna, [honest[0], wrong], (CorruptTransfer, ProtocolError), "digest announced|starts at byte"),
                (anna, [honest[0], long], ProtocolError, "received more bytes|starts at byte"),
                (anna, honest[1:], ProtocolError, "must begin with its header"),
                (anna, [peers_pb2.ParcelMessage(label=bytes(3000))], ProtocolError, "at most 2048"),
                (anna, parcel(exchange, anna, berlin, num_bytes=MAX_BYTES + 1), MessageTooLarge, "the limit is"),
                (eve, honest, AccessDenied, "'eve' sent a message that names 'anna'"),
                (anna, parcel(exchange, anna, eve), AccessDenied, "a message for 'eve' was delivered to 'berlin'"),
                (anna, parcel(exchange, anna, berlin, key=eve.home.signer()), AccessDenied, "not signed by that site"),
                (anna, parcel(exchange, anna, berlin, sender=before), StaleRound, "has restarted"),
                (anna, parcel(replace(exchange, attempt=2), anna, berlin), NotFound, "has not started"),
            ]
            for site, messages, refusal, told in cases:
                with pytest.raises(refusal, match=told):
                    await bring(berlin.peer_transport.record.address, site.home.credentials(), messages)
                assert berlin.peer_transport.arrived(exchange) == ()
            replies = await bring(
                berlin.peer_transport.record.address, anna.home.credentials(), parcel(exchange, anna, berlin)
            )
            assert [reply.WhichOneof("body") for reply in replies] == ["resume_offset", "receipt"]
            # A second one changes nothing, and of a round that is over there is none.
            other = parcel(exchange, anna, berlin, b"something else")
            (reply,) = await bring(berlin.peer_transport.record.address, anna.home.credentials(), other)
            assert reply.receipt.accepted
            (arrival,) = berlin.peer_transport.arrived(exchange)
            assert arrival.path.read_bytes() == CONTENT
            berlin.peer_transport.forget(exchange.run, exchange.round)
            assert not arrival.path.exists()
            with pytest.raises(StaleRound, match="is over"):
                await bring(berlin.peer_transport.record.address, anna.home.credentials(), honest)


@pytest.mark.parametrize("relayed", [False, True])
async def test_parcels_that_never_end_do_not_fill_the_disk(tmp_path, relayed):
    async with peer_trial(tmp_path, listening=("berlin",), dialling=("eve",)) as trial:
        async with connected(trial.homes["berlin"]) as berlin, connected(trial.homes["eve"]) as eve:
            exchange = await trial.exchange(eve, berlin)
            folder, address, name = berlin.home.peers, berlin.peer_transport.record.address, "berlin.site.foedus"
            if relayed:
                folder, address, name = trial.local.fed.inbox.folder, trial.local.address, SERVER_NAME
            for _ in range(3):  # each is sealed with a key of its own, and so another file
                label, chunk = parcel(exchange, eve, berlin)
                short = peers_pb2.ParcelMessage(chunk=common_pb2.Chunk(offset=0, data=chunk.chunk.data[:-1]))
                with pytest.raises(CorruptTransfer):
                    await bring(address, eve.home.credentials(), [label, short], name)
                (begun,) = folder.rglob("*.part")
            rest = peers_pb2.ParcelMessage(
                chunk=common_pb2.Chunk(offset=begun.stat().st_size, data=chunk.chunk.data[-1:])
            )
            await bring(address, eve.home.credentials(), [label, rest], name)
            arrival = await anext(berlin.peer_transport.arrivals(exchange))
            assert arrival.path.read_bytes() == CONTENT


async def test_relay_accepts_members_and_serves_only_the_receiver(tmp_path):
    async with peer_trial(tmp_path, dialling=("anna", "berlin", "eve")) as trial:
        async with connected(trial.homes["anna"]) as anna, connected(trial.homes["berlin"]) as berlin:
            exchange = await trial.exchange(anna, berlin)
            outside = ExchangeId("elsewhere", 1)
            async with connected(trial.homes["eve"]) as eve:
                address, name = trial.local.address, SERVER_NAME
                for site, messages, refusal, told in (
                    (eve, parcel(exchange, eve, berlin), StaleRound, "eve and berlin are not both participants of"),
                    (anna, parcel(exchange, anna, eve), StaleRound, "anna and eve are not both participants of"),
                    (anna, parcel(outside, anna, berlin), StaleRound, "anna and berlin are not both participants of"),
                    (eve, parcel(exchange, anna, berlin), AccessDenied, "with its own name and key"),
                    (
                        anna,
                        parcel(exchange, anna, berlin, key=eve.home.signer()),
                        AccessDenied,
                        "not signed by that site",
                    ),
                    (anna, parcel(exchange, anna, berlin, num_bytes=1 << 40), MessageTooLarge, "at most"),
                ):
                    with pytest.raises(refusal, match=told):
                        await bring(address, site.home.credentials(), messages, name)
            assert not list(trial.local.fed.inbox.folder.rglob("*.label"))
