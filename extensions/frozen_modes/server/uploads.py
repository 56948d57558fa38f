"""Files that sites upload in the secure aggregation mode ``shares``.

As a dealer, a site uploads encrypted secret shares of its update for the other sites. As a holder of the others'
shares, it later uploads their weighted sums, from which the server reconstructs the aggregate.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path

import numpy as np

from ....core.files import read_exactly, storage_errors
from ....errors import FoedusError, LayoutMismatch, SecureSumFailed, StaleRound
from ....models.layout import Layout
from ....privacy.secagg.abort import AbortCode, Rejection, abort
from ....privacy.secagg.crypto.signing import Kind, SignedMessage
from ....privacy.secagg.crypto.stream_encryption import ciphertext_size
from ....protos.messages import Receipt
from ....server.protection.session.uploads import require_current_session
from ....server.rounds.admission import Upload
from ....server.secagg_state.session_state import matches_session
from ....server.storage.records import Participation, Round, RoundState, Run
from ..protocol.share_messages import Deal, SumDigest
from ..sharing.field import ELEMENT_BYTES, Elements, P
from ..sharing.sums import ColumnReader
from .share_files import DealInfo, ShareInfo, read_deal
from .share_phases import SharingServer

_CHUNK_BYTES = 1 << 20


def scan_deal_file(path: Path) -> DealInfo:
    """Read a dealer's whole file, and return its signed message and the size and digest of each share.

    Raises:
        SecureSumFailed: The file is malformed ("bad-message" or "bad-list").
        StoreError: The file cannot be read.
    """
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        return read_deal(file)


def read_recorded_shares(state: SharingServer, deal: SignedMessage) -> Mapping[bytes, ShareInfo]:
    """Return the share sizes and digests of a stored deal message, whose file was verified on arrival."""
    num_bytes = ciphertext_size(ELEMENT_BYTES * state.dealing.num_elements(deal.sender))
    return {holder: ShareInfo(num_bytes, sha256) for holder, sha256 in Deal.from_bytes(deal.body).digests.items()}


def replay_upload(state: SharingServer, message: bytes, signed: SignedMessage, sums: Path) -> Rejection | None:
    """Replay a stored Deal or Sum message. ``sums`` is the path of the sender's shares of sums."""
    if signed.kind is Kind.DEAL:
        return state.receive(message, boxes=read_recorded_shares(state, signed))
    named = SumDigest.from_bytes(signed.body)
    return state.receive(message, words_digest=named.sha256, num_bytes=state.sum_bytes, sums=open_sum_shares(sums))


def open_sum_shares(path: Path) -> ColumnReader:
    """Return a function that reads ranges of a file of sum shares."""

    def read(start: int, stop: int) -> Elements:
        data = bytearray(ELEMENT_BYTES * (stop - start))
        read_exactly(path, ELEMENT_BYTES * start, memoryview(data))
        return np.frombuffer(data, "<u8").astype(np.uint64, copy=False)

    return read


def require_elements(path: Path) -> None:
    """Check that a file contains only elements of the prime field, that is, integers below P = 2^61 - 1.

    Raises:
        SecureSumFailed: An element is out of range or truncated ("bad-message").
        StoreError: The file cannot be read.
    """
    with storage_errors(f"reading {path}"), path.open("rb") as file:
        while chunk := file.read(_CHUNK_BYTES):
            if len(chunk) % ELEMENT_BYTES or (np.frombuffer(chunk, "<u8") >= P).any():
                raise abort(
                    AbortCode.BAD_MESSAGE, "an uploaded secret share is out of range: a value is not below 2^61 - 1"
                )


class SumSharesUpload(Upload):
    """A site's shares of sums. The status of its update does not change with them."""

    @property
    def path(self) -> Path:
        return self.fed.inbox.sums(self.header.run, self.header.round, self.site)

    def find_receipt(self, round: Round, part: Participation) -> Receipt | None:
        header = self.header
        session, signed = self.fed.secagg.find(header.work), SignedMessage.from_bytes(header.masked)
        is_open = round.state is RoundState.COLLECTING
        if not is_open or session is None or not matches_session(session.state, signed.sid):
            return Receipt(False, StaleRound.__name__, "secure aggregation has ended, or another attempt is under way")
        session.require_own(self.site, signed)
        if (signed.sender, signed.kind) in session.recorded:
            return Receipt(True)
        state = session.state
        if not isinstance(state, SharingServer) or signed.sender not in state.waiting or not state.revealing:
            reason = "secure aggregation is not waiting for aggregated secret shares from this site"
            return Receipt(False, StaleRound.__name__, reason)
        if header.num_bytes != state.sum_bytes:
            reason = f"the aggregated secret shares have {header.num_bytes} bytes, expected {state.sum_bytes}"
            return Receipt(False, LayoutMismatch.__name__, reason)
        require_current_session(self.fed, header, round)
        return None

    def check(self, run: Run, round: Round, layout: Layout) -> bool:
        return False  # ``find_receipt`` has checked the header, and shares of sums are never late

    async def scan(self, layout: Layout, path: Path) -> None:
        await asyncio.to_thread(require_elements, path)

    def accept(self, *, late: bool) -> Receipt:
        fed, site, header = self.fed, self.site, self.header
        with storage_errors(f"storing the shares of {site}"):
            refusal = fed.secagg.receive(
                site,
                header.work,
                header.masked,
                words_digest=bytes.fromhex(header.sha256),
                num_bytes=header.num_bytes,
                sums=open_sum_shares(self.path),
            )
        if refusal is not None:
            return Receipt(False, SecureSumFailed.__name__, refusal.reason)
        for answered in fed.secagg.list_answered(site, header.work):
            fed.collector.settle(answered, header.work, accepted=False)
        fed.metrics.count_bytes("up", header.num_bytes)
        return Receipt(True)

    def reject(self, error: FoedusError, *, late: bool = False) -> Receipt:
        return Receipt(False, error.code, str(error))
