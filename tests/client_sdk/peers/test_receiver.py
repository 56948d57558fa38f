"""What lies at the relay for a site cannot end it."""

from __future__ import annotations

import asyncio
import io
from types import SimpleNamespace

from foedus.client_sdk.peers.receiver import PeerReceiver
from foedus.privacy.peers.envelopes import ExchangeId, encrypt_file, sign_header
from foedus.simulations.virtual.peer_transport import PeerNetwork


async def test_a_parcel_over_which_the_site_stumbles_is_refused_and_the_next_one_fetched(tmp_path):
    def stumble(_label):
        raise KeyError("a bug")

    office, said = PeerNetwork(tmp_path), asyncio.Queue()
    anna, berlin = office.attach("anna"), office.attach("berlin")
    reception = PeerReceiver(SimpleNamespace(require=stumble), lambda: None, said.put_nowait)
    fetching = asyncio.create_task(reception.run())
    for round in (1, 2):
        exchange = ExchangeId("run", round)
        label = encrypt_file(
            io.BytesIO(b"x"), 1, lambda _: None, exchange=exchange, sender=anna.record, receiver=berlin.record
        )
        reception.enqueue(sign_header(anna.signer, label).to_bytes())
        refused = await said.get()
        assert (refused.sealed_sha256, refused.code) == (label.sealed_sha256.hex(), "FoedusError")
        assert "a bug" not in refused.reason
    fetching.cancel()
