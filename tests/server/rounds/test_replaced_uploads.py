"""A site's further streams cannot change an upload between its validation and its acceptance."""

from __future__ import annotations

import asyncio
import hashlib
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
from foedus.errors import StaleRound
from foedus.plan import LocalTraining
from foedus.protos.messages import Receipt, UploadHeader
from foedus.server.protection.plain.mode import PlainProtection
from foedus.server.rounds import uploads
from foedus.server.storage.blobs import Inbox
from foedus.server.storage.objects.files import StateFiles
from foedus.server.storage.records import RoundState, Verdict

VALID, OTHER = b"valid update", b"other update"


class SlowFiles(StateFiles):
    """Files whose upload to the object store ends when ``stored`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.storing, self.stored = asyncio.Event(), asyncio.Event()

    @asynccontextmanager
    async def stage(self, *_arguments: object) -> Any:
        self.storing.set()
        await self.stored.wait()
        yield lambda: None


def describe(content: bytes) -> UploadHeader:
    return UploadHeader(
        run="run",
        round=1,
        model_sha256="0" * 64,
        layout_sha256="0" * 64,
        num_bytes=len(content),
        sha256=hashlib.sha256(content).hexdigest(),
        num_examples=1,
        num_steps=1,
    )


@pytest.fixture
def fed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setattr("foedus.server.protection.plain.mode.scan_upload", lambda *_: None)
    monkeypatch.setattr(uploads, "limit_report", lambda _, header: header)
    plan = SimpleNamespace(
        training=LocalTraining(steps=1),
        protection="none",
        gossip=None,
        upload_compression=None,
        adapts_uploads=False,
        algorithm=None,
    )
    part, fed = SimpleNamespace(verdict=Verdict.ASKED), Mock(inbox=Inbox(tmp_path, SlowFiles()))
    fed.participations.find.return_value = part
    fed.participations.settle = lambda *args, upload, **_: vars(part).update(verdict=args[2], sha256=upload.sha256)
    fed.rounds.find.return_value = Mock(protection="none", state=RoundState.COLLECTING, base_sha256="0" * 64)
    fed.runs.find.return_value = Mock(plan=plan, state=Mock(terminal=False))
    fed.layout.return_value = SimpleNamespace(
        digest="0" * 64,
        update_bytes=len(VALID),
        needs_scale=False,
        num_columns=0,
        with_needs_scale=lambda _: fed.layout(),
        with_structure=lambda _: fed.layout(),
    )
    fed.protections = {"none": lambda: PlainProtection(fed)}
    return fed


async def send(intake: uploads.UploadReceiver, announced: bytes, content: bytes) -> Any:
    incoming = await intake.begin("anna", describe(announced))
    if not isinstance(incoming, Receipt):
        intake.write(incoming, 0, memoryview(content))
    return incoming


async def test_a_validated_upload_is_not_replaced_while_it_is_stored(fed: Any) -> None:
    intake, files = uploads.UploadReceiver(fed), fed.inbox.files

    async def replace() -> None:
        await send(intake, OTHER, OTHER)  # deletes the first partial file
        if not isinstance(incoming := await send(intake, VALID, OTHER), Receipt):  # creates it again
            intake.abandon(incoming)

    finishing = asyncio.create_task(intake.finish(await send(intake, VALID, VALID)))
    await files.storing.wait()
    replacing = asyncio.create_task(replace())
    await asyncio.sleep(0)
    files.stored.set()
    await replacing
    assert await finishing == Receipt(True)
    assert fed.inbox.update("run", 1, "anna").read_bytes() == VALID


async def test_a_replaced_stream_cannot_finish_with_the_file_of_its_successor(fed: Any) -> None:
    intake = uploads.UploadReceiver(fed)
    fed.inbox.files.stored.set()
    first = await send(intake, VALID, VALID)
    await send(intake, OTHER, OTHER)
    intake.abandon(await send(intake, VALID, OTHER))
    with pytest.raises(StaleRound, match="replaced"):
        await intake.finish(first)
    assert not fed.inbox.update("run", 1, "anna").exists()
