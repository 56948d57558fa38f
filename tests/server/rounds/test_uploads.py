"""Incoming uploads: disk space checks."""

from __future__ import annotations

import hashlib
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from foedus.errors import DiskFull
from foedus.plan import LocalTraining
from foedus.protos.messages import Phase, Receipt, UploadHeader, Work
from foedus.server.protection.registry import build_protections
from foedus.server.rounds import uploads as intake_module
from foedus.server.rounds.uploads import IncomingUpdate, UploadReceiver
from foedus.server.storage.blobs import Inbox
from foedus.server.storage.records import RoundState

WORK = Work("spring", 3, Phase.TRAIN)
LAYOUT = SimpleNamespace(
    digest="0" * 64,
    update_bytes=1000,
    needs_scale=False,
    num_columns=0,
    with_needs_scale=lambda _: LAYOUT,
    with_structure=lambda _: LAYOUT,
)


class Server:
    """As much of a server as an upload meets in a round that is being collected."""

    def __init__(self, folder: Path) -> None:
        self.inbox, self.held = Inbox(folder), []
        plan = SimpleNamespace(
            training=LocalTraining(steps=1),
            protection="none",
            gossip=None,
            upload_compression=None,
            adapts_uploads=False,
            algorithm=None,
        )
        run = SimpleNamespace(id="spring", plan=plan, initial_sha256="", state=SimpleNamespace(terminal=False))
        round = SimpleNamespace(
            protection="none", state=RoundState.COLLECTING, attempt=1, number=3, base_sha256="0" * 64
        )
        part = SimpleNamespace(verdict=None)
        fed = SimpleNamespace(
            participations=SimpleNamespace(find=lambda *_: part),
            rounds=SimpleNamespace(find=lambda *_: round),
            runs=SimpleNamespace(find=lambda *_: run),
            layout=lambda _: LAYOUT,
            inbox=self.inbox,
            collector=SimpleNamespace(keep_alive=lambda _: None, settle=lambda *_, **__: None),
            metrics=SimpleNamespace(count_bytes=lambda *_: None),
            hold=lambda run, _: self.held.append(run),
        )
        fed.protections = build_protections(fed)
        self.intake = UploadReceiver(fed)  # type: ignore[arg-type]

    async def begin(self, site: str, data: bytes) -> IncomingUpdate | Receipt:
        header = UploadHeader(
            run=WORK.run,
            round=WORK.round,
            model_sha256="0" * 64,
            layout_sha256=LAYOUT.digest,
            num_bytes=len(data),
            sha256=hashlib.sha256(data).hexdigest(),
            num_examples=1,
            num_steps=1,
        )
        return await self.intake.begin(site, header)


async def test_disk_check_counts_other_uploads_in_progress(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With 1000 bytes per update and a reserve of 1000, a disk of 3500 bytes holds two."""

    def usage(_: Path) -> Any:
        used = sum(path.stat().st_size for path in tmp_path.rglob("*") if path.is_file())
        return SimpleNamespace(free=3500 - used)

    monkeypatch.setattr(intake_module.shutil, "disk_usage", usage)
    server, updates = Server(tmp_path), [bytes([place]) * 1000 for place in range(3)]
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
