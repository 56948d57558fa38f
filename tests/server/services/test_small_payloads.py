"""Small models and updates travel inside control messages, under the same checks as streamed ones."""

from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import CorruptTransfer, ProtocolError
from foedus.protos.bounds import MAX_INLINE_BYTES
from foedus.protos.messages import InlineReceipt, PublishedRoster
from foedus.protos.v1 import session_pb2
from foedus.server.rounds.assignments import list_outstanding
from foedus.server.services import session, transfer
from loopback import loopback, plan, update_bytes
from real_sites import enrolled, serving

ONE_SITE = {"count": 1}


async def send_whole(site, assignment, announced, content=None):
    """Send an update on the session, and return its receipt, if any."""
    update = session_pb2.InlineUpdate(number=7, header=site.header(assignment, announced), content=content or announced)
    site.say(session_pb2.SiteMessage(update=update))
    reply = await site.hear("receipt")
    assert reply.number == 7
    return reply.receipt if reply.HasField("receipt") else None


@pytest.mark.parametrize("damaged", [False, True])
async def test_real_site_downloads_only_if_the_inline_model_is_damaged(tmp_path, monkeypatch, damaged):
    streamed, attach_model = [], session.attach_model

    def record(name):
        function = getattr(transfer, name)
        monkeypatch.setattr(transfer, name, lambda *arguments: streamed.append(name) or function(*arguments))

    def attach_damaged(*arguments):
        assignment = attach_model(*arguments)
        return replace(assignment, model_content=assignment.model_content[::-1])

    record("read_chunks")
    record("bind_admission")
    if damaged:
        monkeypatch.setattr(session, "attach_model", attach_damaged)
    async with loopback(tmp_path) as local, serving(local, await enrolled(local, "a")):
        shown = await local.ended(await local.submit(plan(cohort=ONE_SITE, rounds=2)))
        np.testing.assert_array_equal(local.model(shown.last_sha256).trainable_D, np.full(4, 2.0))
    assert streamed == ["read_chunks"] * 2 * damaged


@pytest.mark.parametrize("fault", ["no decision", "disconnection"])
async def test_real_site_streams_an_update_that_gets_no_receipt(tmp_path, monkeypatch, fault):
    numbers = []

    async def fail(fed, _intake, site, update):
        numbers.append(update.number)
        if fault == "disconnection":
            fed.sessions.get(site).end("a test")
        return InlineReceipt(update.number, None)

    monkeypatch.setattr(session, "receive_update", fail)
    async with loopback(tmp_path) as local, serving(local, await enrolled(local, "a")):
        shown = await local.ended(await local.submit(plan(cohort=ONE_SITE)))
    assert (shown.state, numbers) == ("finished", [1])


async def test_a_site_gets_an_inline_model_only_once(tmp_path):
    async with loopback(tmp_path) as local:
        site = local.site("a")
        await site.connect()
        await local.submit(plan(cohort=ONE_SITE))
        training = await site.hear("assignment")
        assert training.model_content == await site.download(training.model_sha256)
        live = local.fed.sessions.get("a")
        assert live.inline_sha256 == training.model_sha256
        (assignment,) = list_outstanding(local.fed, "a")
        live.send(assignment)
        assert not (await site.hear("assignment")).model_content


async def test_inline_update_is_checked_like_a_streamed_one(tmp_path):
    async with loopback(tmp_path) as local:
        a, b, stranger = local.site("a"), local.site("b"), local.site("c")
        await stranger.connect("another-task")
        await a.connect()
        await b.connect()
        run, update = await local.submit(), update_bytes(1.0)
        assignment = await a.hear("assignment")
        assert await send_whole(a, assignment, update, update_bytes(2.0)) is None  # wrong digest
        assert await send_whole(stranger, assignment, update) is None
        with pytest.raises(ProtocolError, match="header announces 32"):
            await send_whole(a, assignment, update, update[:-1])
        await a.connect()
        with pytest.raises(ProtocolError, match=str(MAX_INLINE_BYTES)):
            await send_whole(a, assignment, bytes(MAX_INLINE_BYTES + 1))
        await a.connect()
        with pytest.raises(CorruptTransfer):  # leaves a partial file
            await a.upload(assignment, update, chunks=[(0, update[:5])])
        assert (await send_whole(a, assignment, update)).accepted
        assert (await send_whole(a, assignment, update)).accepted
        assert (await send_whole(a, assignment, update_bytes(3.0))).code == "StaleRound"
        assert (await send_whole(b, assignment, update_bytes(np.nan))).code == "InvalidUpdate"
        shown = await local.ended(run)
        np.testing.assert_array_equal(local.model(shown.last_sha256).trainable_D, np.ones(4))


def test_batches_keep_the_order_and_exclude_large_messages():
    rosters = [b"a", b"b", bytes(session.BATCH_BYTES), b"c", b"d", b"e"]
    batches = session.encode_messages([PublishedRoster(roster) for roster in rosters])
    split = [[message.roster for message in (first, *first.following)] for first in batches]
    assert split == [rosters[:2], rosters[2:3], rosters[3:]]
