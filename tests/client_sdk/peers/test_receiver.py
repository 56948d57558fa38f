"""What lies at the relay for a site cannot end it."""

from __future__ import annotations

import asyncio
import io
from types import SimpleNamespace

from foedus.client_sdk.peers.receiver import Reception
from foedus.privacy.peers.envelopes import Exchange, sealed, signed_label
from foedus.simulations.virtual.peer_transport import PostOffice


async def test_a_parcel_over_which_the_site_stumbles_is_refused_and_the_next_one_fetched(tmp_path):
    def stumble(_label):
        raise KeyError("a bug")

    office, said = PostOffice(tmp_path), asyncio.Queue()
    anna, berlin = office.post("anna"), office.post("berlin")
    reception = Reception(SimpleNamespace(require=stumble), lambda: None, said.put_nowait)
    fetching = asyncio.create_task(reception.run())
    for round in (1, 2):
        exchange = Exchange("run", round)
        label = sealed(io.BytesIO(b"x"), 1, lambda _: None, exchange=exchange, sender=anna.card, receiver=berlin.card)
        reception.hear(signed_label(anna.signer, label).to_bytes())
        refused = await said.get()
        assert (refused.sealed_sha256, refused.code) == (label.sealed_sha256.hex(), "FoedusError")
        assert "a bug" not in refused.reason
    fetching.cancel()
