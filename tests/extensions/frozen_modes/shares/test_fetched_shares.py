"""Download of encrypted shares too large for a message, limited to those agreed in a session that the site joined."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt
import pytest
from foedus.client_sdk.protection.session.client import SecAggClient
from foedus.client_sdk.storage.home import SiteHome
from foedus.client_sdk.storage.payload import UploadPayload
from foedus.client_sdk.storage.secagg_files import SecAggFiles
from foedus.client_sdk.storage.secagg_store import SecAggStore
from foedus.extensions.frozen_modes.client.share_files import OWN, list_expected_shares
from foedus.privacy.secagg.crypto.signing import SignedMessage
from foedus.privacy.secagg.parameters.descriptor import SessionDescriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase as SumPhase
from foedus.protos.messages import Phase, SecureMessage, SiteMessage, Work
from masked_sessions import federation
from out_of_band_sessions import apart_server, files_of, short_messages
from shared_sums import shared

TEN = federation(10)


def kept(_session: SessionDescriptor) -> npt.NDArray[np.float32]:
    raise AssertionError("nothing is shared anew")


async def unsent(_parcel: UploadPayload) -> None:
    raise AssertionError("nothing is uploaded yet")


def confirmed(monkeypatch: pytest.MonkeyPatch):
    """A site that has confirmed the proofs, and the message with which the server asks for products."""
    short_messages(monkeypatch)
    run = apart_server(TEN, shared(TEN))
    run.to(SumPhase.CONFIRMATIONS)
    return run, run.sites[TEN.ids[0]], run.collection.close()[TEN.ids[0]]


async def test_the_boxes_agreed_on_are_fetched_and_answered_for(tmp_path, monkeypatch):
    run, site, message = confirmed(monkeypatch)
    home, asked, said, answered = SiteHome(tmp_path), [], [], asyncio.Event()
    home.policy.touch()
    store = SecAggStore.open(home.sums)
    store.save(site.state, None)

    def say(message: SiteMessage) -> None:
        said.append(message)
        answered.set()

    async def fetch(folder: Path, sha256: str, num_bytes: int) -> None:
        asked.append((sha256, num_bytes))
        run.fetch(site)
        (folder / sha256).write_bytes(files_of(site).held[run.described.sid, sha256])

    sums = SecAggClient(home, store, say, lambda _: None, kept, fetch, unsent)
    monkeypatch.setattr(
        "foedus.client_sdk.protection.session.steps.SecAggSteps._build_member",
        lambda steps, _policy, _task="": member(site, steps),
    )
    (SecAggFiles(home.sum_files).folder(run.described.sid) / OWN).write_bytes(
        files_of(site).held[run.described.sid, OWN]
    )
    running = asyncio.create_task(sums.run())
    work = Work(run.described.run, run.described.round, Phase.TRAIN)
    foreign = message[:1] + bytes(32) + message[33:]
    await sums.receive(SecureMessage(Work("another", 3, Phase.TRAIN), message))
    await sums.receive(SecureMessage(work, foreign))
    await sums.receive(SecureMessage(work, message))
    async with asyncio.timeout(30):
        await answered.wait()
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    store.close()
    assert asked == [(sha256.hex(), size) for sha256, size in list_expected_shares(site.state).values()]
    assert [one.body for one in said] == [site.receive(message)]  # what it says with its files in memory
    assert SignedMessage.from_bytes(said[0].body).sender == site.id


def member(site, steps):
    return replace(site.member, files=steps.files)


@pytest.mark.slow
async def test_files_of_sessions_that_are_over_are_removed_when_the_site_starts(tmp_path, monkeypatch):
    run, site, _ = confirmed(monkeypatch)
    home = SiteHome(tmp_path)
    store, files = SecAggStore.open(home.sums), SecAggFiles(home.sum_files)
    store.save(site.state, None)
    left, needed = files.folder(b"x" * 32) / OWN, files.folder(run.described.sid) / OWN
    left.write_bytes(b"of a session that nothing is known of")
    needed.write_bytes(b"of one under way")
    running = asyncio.create_task(
        SecAggClient(home, store, lambda _: None, lambda _: None, kept, unfetched, unsent).run()
    )
    async with asyncio.timeout(30):
        while left.parent.exists():
            await asyncio.sleep(0)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    store.close()
    assert needed.read_bytes() == b"of one under way"


async def unfetched(_folder: Path, _sha256: str, _num_bytes: int) -> None:
    raise AssertionError("nothing is fetched")
