"""The files of encrypted shares that the simulated sites of a dry run exchange."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from io import BytesIO
from pathlib import Path
from typing import BinaryIO

import numpy as np

from ....client_sdk.storage.secagg_files import SecAggFiles
from ....core.files import read_exactly
from ....privacy.secagg.abort import abort
from ....privacy.secagg.client.state import SiteState
from ....privacy.secagg.crypto.prg import Words
from ....privacy.secagg.crypto.signing import SignedMessage
from ....privacy.secagg.server.state_machine import MaskingServer
from ..client.share_files import DEAL, get_attachment_name
from ..protocol.share_messages import SumDigest, share_offset
from ..server.share_files import DealInfo, read_deal
from ..server.share_phases import SharingServer
from ..sharing.sums import make_column_reader


@dataclass(frozen=True, slots=True)
class DryRunSiteFiles:
    """One site's files in a dry run. Encrypted shares are read from their dealer's file instead of being copied.

    Attributes:
        own: the files that the site has written.
        shares: the file, offset and length of every encrypted share, by digest.
    """

    own: SecAggFiles
    shares: Mapping[str, tuple[Path, int, int]]

    def create(self, sid: bytes, name: str) -> AbstractContextManager[BinaryIO]:
        """Create a file for this site."""
        return self.own.create(sid, name)

    def open(self, sid: bytes, name: str) -> BinaryIO:
        """Open one of the site's files, or read an encrypted share into memory."""
        if name not in self.shares:
            return self.own.open(sid, name)
        path, offset, num_bytes = self.shares[name]
        share = bytearray(num_bytes)
        read_exactly(path, offset, memoryview(share))
        return BytesIO(share)

    def has(self, sid: bytes, name: str) -> bool:
        """Return whether the site has written the file."""
        return self.own.has(sid, name)


@dataclass(frozen=True, slots=True)
class DryRunFiles:
    """The files of all sites in a dry run."""

    root: Path
    shares: dict[str, tuple[Path, int, int]] = field(default_factory=dict)

    def for_site(self, site: bytes) -> DryRunSiteFiles:
        """Return one site's files."""
        return DryRunSiteFiles(SecAggFiles(self.root / site.hex()), self.shares)

    def submit(self, state: SiteState, reply: bytes, collection: MaskingServer | SharingServer) -> bool:
        """Submit a reply with its file, or return False if it has none. The sums are never reconstructed."""
        if not (name := get_attachment_name(state, reply)):
            return False
        signed = SignedMessage.from_bytes(reply)
        assert isinstance(collection, SharingServer)  # noqa: S101  (only shares use files)
        if name == DEAL:
            seen = self.publish_deal(signed.sender, collection)
            refusal = collection.receive(seen.signed, boxes=seen.boxes)
        else:
            named = SumDigest.from_bytes(signed.body)
            none = make_column_reader(np.zeros(0, np.uint64))
            refusal = collection.receive(reply, words_digest=named.sha256, num_bytes=collection.sum_bytes, sums=none)
        if refusal is not None:
            raise abort(refusal.code, refusal.reason, refusal.blamed)
        return True

    def map_deal(self, state: SiteState) -> Words:
        """Map a site's file of encrypted shares into memory. The map outlives the file."""
        return np.memmap(str(self.for_site(state.site).own.path(state.descriptor.sid, DEAL)), np.uint8, "r")

    def publish_deal(self, site: bytes, collection: SharingServer) -> DealInfo:
        """Read a dealer's file and make its encrypted shares available to the other sites."""
        path = self.for_site(site).own.path(collection.descriptor.sid, DEAL)
        with path.open("rb") as file:
            seen = read_deal(file)
        for index, share in enumerate(seen.boxes[holder] for holder in sorted(seen.boxes)):
            offset = share_offset(len(collection.survivors), collection.dealing.num_elements(site), index)
            self.shares[share.sha256.hex()] = path, offset, share.num_bytes
        return seen
