"""Sessions in ``shares`` mode whose real sites send encrypted shares out of band, as in-memory files."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from io import BytesIO
from typing import BinaryIO, cast

import numpy as np
import pytest
from foedus.aggregators.rules.krum import MultiKrum
from foedus.extensions.frozen_modes.client.share_files import ANSWER, DEAL, list_expected_shares, list_needed_files
from foedus.extensions.frozen_modes.client.share_update import share_update
from foedus.extensions.frozen_modes.protocol import dealing
from foedus.extensions.frozen_modes.protocol import share_sizes as share_terms
from foedus.extensions.frozen_modes.protocol.share_messages import share_offset
from foedus.extensions.frozen_modes.server.share_files import DealInfo, read_deal
from foedus.extensions.frozen_modes.server.share_phases import SelectionRule, SharingServer
from foedus.extensions.frozen_modes.sharing.field import from_bytes
from foedus.extensions.frozen_modes.sharing.sums import make_column_reader
from foedus.privacy.secagg.client.masking import encode_input
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.client.state import Stage, serialise_state
from foedus.privacy.secagg.crypto import stream_encryption as sealed
from foedus.privacy.secagg.crypto.signing import SignedMessage
from foedus.privacy.secagg.parameters.descriptor import SessionDescriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from masked_sessions import Federation, Site
from shared_sums import POLICY, ShareServer
from sketched_sums import SECRET, benign, choosing


def short_messages(monkeypatch: pytest.MonkeyPatch, *, chunk_elements: int = 4) -> None:
    """Let boxes of a few values travel apart already, and be sealed in chunks of a few."""
    monkeypatch.setattr(share_terms, "MESSAGE_BYTES", 0)
    monkeypatch.setattr(sealed, "CHUNK_BYTES", 8 * chunk_elements)
    monkeypatch.setattr(dealing, "PART", 1024)  # projections are drawn for so many columns at a time


@dataclass
class MemoryFiles:
    """A site's files, by session and name."""

    held: dict[tuple[bytes, str], bytes] = field(default_factory=dict)

    @contextmanager
    def create(self, sid: bytes, name: str) -> Iterator[BinaryIO]:
        file = BytesIO()
        yield file
        self.held[sid, name] = file.getvalue()

    def open(self, sid: bytes, name: str) -> BinaryIO:
        return BytesIO(self.held[sid, name])

    def has(self, sid: bytes, name: str) -> bool:
        return (sid, name) in self.held

    def keep_only(self, names: Collection[str]) -> None:
        self.held = {key: data for key, data in self.held.items() if key[1] in names}


@dataclass
class ApartServer(ShareServer):
    """An honest server that keeps the files with deals and sums beside the session."""

    deals: dict[bytes, bytes] = field(default_factory=dict)
    seen: dict[bytes, DealInfo] = field(default_factory=dict)

    def take(self, reply: bytes | None) -> None:
        if reply is None:
            return
        signed = SignedMessage.from_bytes(reply) if MaskingPhase(reply[0]) is MaskingPhase.SUMS else None
        if signed is None:
            super().take(reply)
            return
        site = self.sites[signed.sender]
        sums = files_of(site).held[self.described.sid, ANSWER]
        refusal = self.collection.receive(
            reply,
            words_digest=hashlib.sha256(sums).digest(),
            num_bytes=len(sums),
            sums=make_column_reader(from_bytes(sums, len(sums) // 8)),
        )
        if refusal:
            self.refusals.append(refusal)

    def take_deal(self, site: bytes, data: bytes) -> None:
        self.deals[site], seen = data, read_deal(BytesIO(data))
        self.seen[site] = seen
        if refusal := self.collection.receive(seen.signed, boxes=seen.boxes):
            self.refusals.append(refusal)

    def box_at(self, dealer: bytes, place: int) -> tuple[int, int]:
        """Return the offset and the length of one encrypted share in a dealer's file."""
        count = self.collection.dealing.num_elements(dealer)
        return share_offset(len(self.collection.survivors), count, place), sealed.ciphertext_size(8 * count)

    def deal(self, absent: Collection[bytes] = ()) -> None:
        for site in self.sites.values():
            if site.id not in absent and site.stored is not None and site.state.stage is Stage.SETTLED:
                words_D = encode_input(self.described, self.updates[site.id], site.state.rounding)
                self.plain[site.id] = words_D.view("<i4").astype(np.int64)
                deal_apart(site, self.updates[site.id])
                data = files_of(site).held[self.described.sid, DEAL]
                assert len(data) == self.collection.deal_bytes(site.id)
                self.take_deal(site.id, data)

    def send(self, absent: Collection[bytes] = ()) -> None:
        """Close the phase and pass the messages on; whoever is to answer for boxes fetches them first."""
        self.outbox = self.collection.close()
        for site, message in self.outbox.items():
            if site not in absent:
                if self.collection.phase is MaskingPhase.PRODUCTS:
                    self.fetch(self.sites[site])
                self.take(self.sites[site].receive(message))
                files_of(self.sites[site]).keep_only(list_needed_files(self.sites[site].state))

    def fetch(self, site: Site) -> None:
        for sha256, num_bytes in list_expected_shares(site.state).values():
            place = self.collection.locate_share(site.id, sha256)
            assert place is not None
            box = self.deals[place.dealer][place.offset :][: place.num_bytes]
            assert (len(box), hashlib.sha256(box).digest()) == (num_bytes, sha256)
            files_of(site).held[self.described.sid, sha256.hex()] = box


def files_of(site: Site) -> MemoryFiles:
    """Those with which ``apart_server`` has made it."""
    return cast(MemoryFiles, site.member.files)


def deal_apart(site: Site, update_D: np.ndarray) -> bytes | None:
    """A site's deal into its file; its Masked message names that very one."""
    step = share_update(site.state, update_D, site.member)
    site.stored, site.refusal = serialise_state(step.state), step.refusal
    if step.reply is None:
        return None
    data = files_of(site).held[site.state.descriptor.sid, DEAL]
    assert step.words is None
    assert SignedMessage.from_bytes(step.reply).body == hashlib.sha256(data).digest()
    return step.reply


def apart_server(
    made: Federation, described: SessionDescriptor, *, choose: SelectionRule | None = None, policy: SumPolicy = POLICY
) -> ApartServer:
    f = described.byzantine
    collection = SharingServer(described, made.roster, SECRET, choose or choosing(MultiKrum(f), f))
    people = {}
    for site in made.sites(policy):
        site.member = replace(site.member, files=MemoryFiles())
        people[site.id] = site
    return ApartServer(described, people, collection, benign(described))
