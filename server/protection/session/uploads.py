"""The uploads of a secure aggregation session. ``header.masked`` is the signed message that accompanies the file.

In the mode ``shares``, the upload is a "deal": encrypted secret shares (``boxes``) of the update, for the other sites.
A site may later upload its shares of the aggregate ("shares of sums"). Both are "out of band" if they are too large for
a session message.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

from ....core import extensions
from ....core.files import storage_errors
from ....errors import InvalidUpdate, StaleRound
from ....models.layout import Layout
from ....privacy.secagg.abort import AbortCode, Rejection, abort
from ....privacy.secagg.crypto.signing import Kind, SignedMessage
from ....protos.messages import Receipt, UploadHeader
from ...federation import Federation
from ...rounds.admission import Upload
from ...secagg_state.session_state import compute_upload_size, matches_session, uses_files, uses_shares
from ...storage.records import Participation, Round, RoundState, Run


def is_sum_shares_upload(header: UploadHeader) -> bool:
    """Return whether the upload holds shares of sums instead of an update."""
    return header.masked[:1] == bytes([Kind.SUM])


def require_current_session(fed: Federation, header: UploadHeader, round: Round) -> None:
    """Check that an update is masked for the current session. A failure is not recorded, so the site can mask again.

    Raises:
        StaleRound: The update is for another session, or the next attempt's session is not open yet.
        SecureSumFailed: The signed message is malformed.
    """
    session = fed.secagg.current(header.work)
    if session.attempt != round.attempt or not matches_session(
        session.state, SignedMessage.from_bytes(header.masked).sid
    ):
        raise StaleRound("the update was masked for another attempt at this round")


class MaskedUpload(Upload):
    """A masked or secret-shared update."""

    _deal: extensions.frozen_modes.DealInfo | None = None

    def find_receipt(self, round: Round, part: Participation) -> Receipt | None:
        receipt = super().find_receipt(round, part)
        if receipt is None and self.header.masked and round.state is RoundState.COLLECTING:
            require_current_session(self.fed, self.header, round)
        return receipt

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        if not self.header.masked:
            raise InvalidUpdate(f"the update is not masked, but the run's protection is {run.plan.protection}")
        session = self.fed.secagg.current(self.header.work)
        self.require_size(compute_upload_size(session.state, session.id_of(self.site) or b""))

    async def scan(self, layout: Layout, path: Path) -> None:
        if uses_files(self.fed.secagg.current(self.header.work).state):
            self._deal = await asyncio.to_thread(extensions.frozen_modes.scan_deal_file, path)

    def accept(self, *, late: bool) -> Receipt:
        if (refusal := self._pass_to_session()) is not None:
            error = abort(refusal.code, refusal.reason, refusal.blamed)
            return self.reject(error, late=error.reason == AbortCode.LATE)
        return super().accept(late=late)

    def is_awaited(self) -> bool:
        # After a crash an update may be resent while a later phase is already waiting for the same site.
        return self.site in self.fed.secagg.current(self.header.work).waiting

    def _pass_to_session(self) -> Rejection | None:
        sessions, site, header = self.fed.secagg, self.site, self.header
        if self._deal is not None:
            return sessions.receive(site, header.work, self._deal.signed, boxes=self._deal.boxes)
        if uses_shares(sessions.current(header.work).state):  # the file is a message by itself
            with storage_errors(f"reading {self.path}"):
                return sessions.receive(site, header.work, self.path.read_bytes())
        digest = bytes.fromhex(header.sha256)
        return sessions.receive(site, header.work, header.masked, words_digest=digest, num_bytes=header.num_bytes)
