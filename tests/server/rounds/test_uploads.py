"""Incoming uploads: ownership and disk space checks."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from foedus.errors import AccessDenied, DiskFull
from foedus.extensions.frozen_modes.client.share_files import ANSWER
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.plan import LocalTraining
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage
from foedus.privacy.secagg.server.state_machine import MaskingPhase as SumPhase
from foedus.protos.messages import Phase, Receipt, UploadHeader, Work
from foedus.server.protection.registry import build_protections
from foedus.server.rounds import uploads as intake_module
from foedus.server.rounds.uploads import IncomingUpdate, UploadReceiver
from foedus.server.secagg_state.sessions import SecAggSession, SecAggSessions
from foedus.server.storage.blobs import Inbox
from foedus.server.storage.records import RoundState
from masked_sessions import federation
from out_of_band_sessions import apart_server, files_of, short_messages
from shared_sums import shared

WORK = Work("spring", 3, Phase.TRAIN)
LAYOUT = SimpleNamespace(
    digest="0" * 64, update_bytes=1000, needs_scale=False, num_columns=0, with_needs_scale=lambda _: LAYOUT
)


class Server:
    """As much of a server as an upload meets in a round that is being collected."""

    def __init__(self, folder: Path, protection: str, sums: Any = None) -> None:
        self.inbox, self.held = Inbox(folder), []
        plan = SimpleNamespace(
            training=LocalTraining(steps=1),
            protection=protection,
            gossip=None,
            upload_compression=None,
            adapts_uploads=False,
            algorithm=None,
        )
        run = SimpleNamespace(id="spring", plan=plan, initial_sha256="", state=SimpleNamespace(terminal=False))
        round = SimpleNamespace(
            protection=protection, state=RoundState.COLLECTING, attempt=1, number=3, base_sha256="0" * 64
        )
        part = SimpleNamespace(verdict=None)
        fed = SimpleNamespace(
            participations=SimpleNamespace(find=lambda *_: part),
            rounds=SimpleNamespace(find=lambda *_: round),
            runs=SimpleNamespace(find=lambda *_: run),
            layout=lambda _: LAYOUT,
            secagg=sums(self.inbox) if sums else None,
            inbox=self.inbox,
            collector=SimpleNamespace(keep_alive=lambda _: None, settle=lambda *_, **__: None),
            metrics=SimpleNamespace(count_bytes=lambda *_: None),
            hold=lambda run, _: self.held.append(run),
        )
        fed.protections = build_protections(fed)
        self.intake = UploadReceiver(fed)  # type: ignore[arg-type]

    async def begin(self, site: str, data: bytes, masked: bytes = b"") -> IncomingUpdate | Receipt:
        header = UploadHeader(
            run=WORK.run,
            round=WORK.round,
            model_sha256="0" * 64,
            layout_sha256=LAYOUT.digest,
            num_bytes=len(data),
            sha256=hashlib.sha256(data).hexdigest(),
            num_examples=1,
            num_steps=1,
            masked=masked,
        )
        return await self.intake.begin(site, header)

    async def upload(self, site: str, data: bytes, masked: bytes) -> Receipt:
        incoming = await self.begin(site, data, masked)
        if isinstance(incoming, Receipt):
            return incoming
        self.intake.write(incoming, 0, memoryview(data))
        return await self.intake.finish(incoming)


@pytest.mark.slow
async def test_shares_of_sums_that_were_taken_are_not_replaced_in_another_sites_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    short_messages(monkeypatch)
    made = federation(10)
    run = apart_server(made, shared(made))
    run.to(SumPhase.ACKS)
    run.outbox = run.collection.close()
    names = {id: f"s{place}" for place, id in enumerate(made.ids)}
    session = SecAggSession(1, run.collection, names)
    records: Any = SimpleNamespace(append=lambda *_: None)
    other: Any = None
    server = Server(
        tmp_path, "shares", lambda inbox: SecAggSessions(records, other, other, lambda *_: (), inbox, {WORK: session})
    )
    eve, silent = made.ids[0], made.ids[9]
    for id in made.ids[:9]:
        reply = run.sites[id].receive(run.outbox[id]) or b""
        assert (await server.upload(names[id], files_of(run.sites[id]).held[run.described.sid, ANSWER], reply)).accepted
    taken = server.inbox.sums(WORK.run, WORK.round, names[eve])
    before, bad = taken.read_bytes(), bytes(run.collection.sum_bytes)
    own = SignedMessage.from_bytes(run.sites[eve].sent[-1])
    forged = SignedMessage(Kind.SUM, own.sid, silent, own.body, own.signature)
    with pytest.raises(AccessDenied, match=f"s0 sent .* with the sender id {silent.hex()[:12]}"):
        await server.upload("s0", bad, forged.to_bytes())
    assert (await server.upload("s0", bad, own.to_bytes())).accepted  # it was before; what it is now, nobody looks at
    assert taken.read_bytes() == before
    (found,) = reconstruct_sums(run.collection)
    assert found.faulty == ()


async def test_disk_check_counts_other_uploads_in_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With 1000 bytes per update and a reserve of 1000, a disk of 3500 bytes holds two."""

    def usage(_: Path) -> Any:
        used = sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file())
        return SimpleNamespace(free=3500 - used)

    monkeypatch.setattr(intake_module.shutil, "disk_usage", usage)
    server, updates = Server(tmp_path, "none"), [bytes([place]) * 1000 for place in range(3)]
    first = await server.begin("a", updates[0])
    second = await server.begin("b", updates[1])
    assert isinstance(first, IncomingUpdate)
    assert isinstance(second, IncomingUpdate)
    server.intake.write(first, 0, memoryview(updates[0])[:600])
    with pytest.raises(DiskFull, match="does not fit into the 2900 bytes left on the disk, of which 1400 are reserved"):
        await server.begin("c", updates[2])
    assert server.held == ["spring"]
    server.intake.abandon(first)
    again = await server.begin("a", updates[0])  # of which 400 bytes are missing
    assert isinstance(again, IncomingUpdate)
    assert again.file.received == 600
    for incoming in (again, second):
        server.intake.abandon(incoming)
    assert shutil.disk_usage(tmp_path).free == 2900
    third = await server.begin("c", updates[2])  # nobody is on the way any more
    assert isinstance(third, IncomingUpdate)
    server.intake.abandon(third)
