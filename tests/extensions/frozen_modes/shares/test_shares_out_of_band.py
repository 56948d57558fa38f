"""Encrypted shares sent out of band, as files, give the same sums as shares sent inside messages."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Collection
from contextlib import nullcontext, suppress
from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import Corrupt, InvalidUpdate, SecureSumFailed
from foedus.extensions.frozen_modes.client.share_files import ANSWER, DEAL, OWN, SUMMED, VECTOR, list_needed_files
from foedus.extensions.frozen_modes.protocol.share_messages import Deal
from foedus.extensions.frozen_modes.server.share_phases import SharingServer
from foedus.extensions.frozen_modes.sharing.field import from_bytes
from foedus.extensions.frozen_modes.sharing.sums import make_column_reader
from foedus.privacy.secagg.abort import AbortCode
from foedus.privacy.secagg.client.state import serialise_state
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from foedus.privacy.secrets import Secret
from masked_sessions import Site, federation
from out_of_band_sessions import ApartServer, apart_server, deal_apart, files_of, short_messages
from shared_sums import PHASES, share_server, shared
from sketched_sums import SECRET

pytestmark = pytest.mark.slow

TEN = federation(10)
ONE = 4 * 8 + 16  # a chunk of four elements, sealed
LIAR = TEN.ids[4]


@pytest.fixture(autouse=True)
def short(monkeypatch: pytest.MonkeyPatch) -> None:
    short_messages(monkeypatch)


def at(phase: MaskingPhase) -> ApartServer:
    run = apart_server(TEN, shared(TEN))
    run.to(phase)
    return run


def test_the_sum_is_that_of_boxes_in_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    run = at(MaskingPhase.SUMS)
    monkeypatch.undo()
    inline = share_server(TEN, shared(TEN))
    inline.run()
    assert not run.refusals
    assert run.collection.weights == inline.collection.weights
    assert run.collection.candidates is not None
    assert inline.collection.candidates is not None
    plain = run.gram(run.collection.candidates.sites)
    squares = plain.diagonal()
    np.testing.assert_array_equal(
        run.collection.candidates.squared_PP[:-1, :-1], squares[:, None] + squares - 2 * plain
    )
    run.require_exact()


# files


def test_a_site_keeps_no_file_longer_than_it_needs() -> None:
    run = apart_server(TEN, shared(TEN))
    site = run.sites[TEN.ids[0]]
    boxes = 10  # its own among them
    for phase, names in zip(PHASES[1:], ({VECTOR, DEAL, OWN}, {OWN}, {OWN}, boxes, {SUMMED}, {ANSWER}), strict=True):
        run.to(phase)
        held = {name for _, name in files_of(site).held}
        assert held <= list_needed_files(site.state)
        assert (len(held) if isinstance(names, int) else held) == names
    assert not list_needed_files(site.state.to_tombstone())


def test_neither_files_nor_states_show_a_share_before_it_is_revealed() -> None:
    run, seen = apart_server(TEN, shared(TEN)), []
    site = run.sites[TEN.ids[0]]
    for phase in PHASES[1:-1]:
        run.to(phase)
        seen += [*files_of(site).held.values(), serialise_state(site.state).reveal_bytes()]
    run.to(MaskingPhase.SUMS)
    revealed = files_of(site).held[run.described.sid, ANSWER]
    plain = run.plain[site.id].astype("<i4").tobytes()
    assert not any(revealed[:16] in data or plain[:16] in data for data in seen)
    assert not any(revealed[:16].hex().encode() in data or plain[:16].hex().encode() in data for data in seen)


@pytest.mark.parametrize(("phase", "name"), [(MaskingPhase.DEALS, VECTOR), (MaskingPhase.ACKS, SUMMED)])
def test_a_file_that_was_changed_is_noticed(phase: MaskingPhase, name: str) -> None:
    run = at(phase)
    site, key = run.sites[TEN.ids[0]], (run.described.sid, name)
    data = files_of(site).held[key]
    files_of(site).held[key] = data[:-1] + bytes([data[-1] ^ 1])
    before = site.state
    run.outbox = run.collection.close()
    with pytest.raises(Corrupt, match=f"file '{name}' was changed"):
        site.receive(run.outbox[site.id])
    files_of(site).held[key] = data  # from a backup, say
    assert site.state == before
    run.take(site.receive(run.outbox[site.id]))
    assert not run.refusals


# restarts


def test_a_deal_is_sent_again_from_its_file_and_made_again_where_that_is_lost() -> None:
    run = apart_server(TEN, shared(TEN))
    run.offer()
    run.send()
    site = run.sites[TEN.ids[0]]
    named = deal_apart(site, run.updates[site.id])
    held = dict(files_of(site).held)
    assert deal_apart(site, run.updates[site.id] + 1) == named
    for lost in (DEAL, OWN):
        files_of(site).held = {key: data for key, data in held.items() if key[1] not in (lost, DEAL)}
        assert deal_apart(site, run.updates[site.id] + 1) == named  # killed while it was written
        assert files_of(site).held == held


def test_a_deal_that_is_made_again_otherwise_than_it_was_signed_is_neither_filed_nor_sent() -> None:
    run = apart_server(TEN, shared(TEN))
    run.offer()
    run.send()
    site = run.sites[TEN.ids[0]]
    deal_apart(site, run.updates[site.id])
    del files_of(site).held[run.described.sid, DEAL]
    left, sent = dict(files_of(site).held), list(site.sent)
    site.stored = serialise_state(replace(site.state, sharing=replace(site.state.sharing, draw=Secret(bytes(32)))))
    with pytest.raises(InvalidUpdate, match="differ from those that were signed"):
        deal_apart(site, run.updates[site.id])
    assert (files_of(site).held, site.sent) == (left, sent)


@pytest.mark.parametrize("killed_in", [MaskingPhase.DEALS, MaskingPhase.PRODUCTS, MaskingPhase.SUMS])
def test_a_server_goes_on_from_heads_and_files(killed_in: MaskingPhase) -> None:
    """As recorded: of a deal its signed part, of sums their digest; what lies in files is read anew."""
    run = at(killed_in)
    again = SharingServer(run.described, TEN.roster, SECRET, run.collection.choose)
    for phase in PHASES[: PHASES.index(killed_in) + 1]:
        for site in run.sites.values():
            if phase is MaskingPhase.DEALS:
                seen = run.seen[site.id]
                assert again.receive(seen.signed, boxes=seen.boxes) is None
                continue
            message = next(message for message in site.sent if message[0] == phase)
            beside = {}
            if phase is MaskingPhase.SUMS:
                data = files_of(site).held[run.described.sid, ANSWER]
                digest, read = hashlib.sha256(data).digest(), make_column_reader(from_bytes(data, len(data) // 8))
                beside = {"words_digest": digest, "num_bytes": len(data), "sums": read}
            assert again.receive(message, **beside) is None
        if phase is not killed_in:
            outbox = again.close()
    assert outbox == run.outbox
    assert again.phase is run.collection.phase
    if killed_in is MaskingPhase.SUMS:
        run.collection = again
        run.require_exact()


# dealers whose chunks do not open


@pytest.mark.adversarial
@pytest.mark.parametrize(
    "change",
    [
        lambda data: data[:-1],
        lambda data: data + b"\0",
        lambda data: data[:-ONE],
        lambda data: b"",
        lambda data: data[:53],
        lambda data: data[:49] + b"\xff\xff\xff\xff" + data[53:],  # a body of four gigabytes
        lambda data: bytes(len(data)),
    ],
)
def test_a_file_that_is_no_deal_is_refused_and_not_read_into_memory(change) -> None:
    run = at(MaskingPhase.KEYS)
    run.send()
    deal_apart(run.sites[LIAR], run.updates[LIAR])
    data = files_of(run.sites[LIAR]).held[run.described.sid, DEAL]
    with suppress(SecureSumFailed):
        run.take_deal(LIAR, change(data))
        assert [refusal.code for refusal in run.refusals] == [AbortCode.BAD_MESSAGE]
    assert LIAR not in run.collection.deals


def resealed(run: ApartServer, site: Site, holders: Collection[bytes], change: Callable[[bytes], bytes]) -> None:
    """Let a dealer have dealt other bytes than it should to some holders, all of it signed."""
    data, deal = files_of(site).held[run.described.sid, DEAL], SignedMessage.from_bytes(site.state.sharing.deal)
    digests = dict(Deal.from_bytes(deal.body).digests)
    for place, holder in enumerate(sorted(digests)):
        if holder in holders:
            start, size = run.box_at(site.id, place)
            box = change(data[start : start + size])
            assert len(box) == size
            data = data[:start] + box + data[start + size :]
            digests[holder] = hashlib.sha256(box).digest()
    signed = sign(site.member.key, Kind.DEAL, deal.sid, Deal(run.collection.view, digests).to_bytes()).to_bytes()
    site.stored = serialise_state(replace(site.state, sharing=replace(site.state.sharing, deal=signed)))
    run.take_deal(site.id, signed + data[len(signed) :])


def swap_chunks(box: bytes) -> bytes:
    return box[ONE : 2 * ONE] + box[:ONE] + box[2 * ONE :]


@pytest.mark.adversarial
@pytest.mark.parametrize("holders", [TEN.ids[:4], TEN.ids[6:7]], ids=["four", "one"])
def test_a_dealer_whose_chunks_do_not_open_is_left_out(holders) -> None:
    run = apart_server(TEN, shared(TEN))
    run.to(MaskingPhase.KEYS)
    run.send()
    deal_apart(run.sites[LIAR], run.updates[LIAR])
    run.plain[LIAR] = np.zeros(run.described.num_coordinates, np.int64)  # it is not in the sum
    resealed(run, run.sites[LIAR], holders, swap_chunks)
    assert not run.refusals
    run.deal({LIAR})
    with suppress(SecureSumFailed) if LIAR in run.collection.dealing.mask_dealers else nullcontext():
        run.to(MaskingPhase.SUMS)
    if run.collection.candidates is None:  # masks are wrong as well, so that the attempt starts anew without it
        with pytest.raises(SecureSumFailed, match="masks") as found:
            run.collection.close()
        assert found.value.reason == AbortCode.BAD_DEALER
        assert LIAR in found.value.blamed
        return
    assert run.collection.candidates is not None
    assert LIAR in run.collection.candidates.refused
    assert LIAR not in run.collection.weights
    run.require_exact()
