"""Sites and the server renew short-lived certificates without interrupting work."""

from __future__ import annotations

import asyncio
import time

import numpy as np
import pytest
from foedus.privacy.pki.certificates import expires
from loopback import loopback, plan
from peer_sites import connected, peer_trial
from real_sites import enrolled, serving


@pytest.mark.slow
async def test_work_goes_on_after_every_certificate_has_expired(tmp_path):
    async with loopback(tmp_path, certificate_seconds=4) as local:
        began = time.time()
        home = await enrolled(local, "a")
        first = home.certificate.read_bytes()
        async with serving(local, home):
            while time.time() < began + 5:  # the first certificates of site and server are over by then
                await asyncio.sleep(0.1)
            assert expires(first) < time.time() < expires(home.certificate.read_bytes())
            shown = await local.ended(await local.submit(plan(rounds=2, cohort={"count": 1})))
            member = local.fed.registry.member("site", "a")
            assert member.certificate_expires >= expires(first)
        assert shown.state == "finished"
        np.testing.assert_array_equal(local.model(shown.last_sha256).trainable_D, np.full(4, 2.0))


@pytest.mark.slow
async def test_a_site_that_listens_is_still_dialled_after_its_certificate_is_renewed(tmp_path):
    (tmp_path / "state").write_bytes(b"a model")
    async with peer_trial(tmp_path, listening=("berlin",), dialling=("anna",), certificate_seconds=4) as trial:
        began, home = time.time(), trial.homes["berlin"]
        first = home.certificate.read_bytes()
        async with connected(home) as berlin, connected(trial.homes["anna"]) as anna:
            while time.time() < began + 5:
                await asyncio.sleep(0.1)
            assert expires(first) < time.time() < expires(home.certificate.read_bytes())
            exchange = await trial.exchange(anna, berlin)
            await anna.peer_transport.send(exchange, "berlin", tmp_path / "state")
            assert [arrival.sender for arrival in berlin.peer_transport.arrived(exchange)] == ["anna"]
            assert not trial.local.fed.inbox.relay_folder(exchange.run, exchange.round).exists()
