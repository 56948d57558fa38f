"""The upload of a masked update. ``header.masked`` is the signed message that accompanies the file."""

from __future__ import annotations

from ....errors import InvalidUpdate, StaleRound
from ....models.layout import Layout
from ....privacy.secagg.abort import AbortCode, abort
from ....privacy.secagg.crypto.signing import SignedMessage
from ....protos.messages import Receipt, UploadHeader
from ...federation import Federation
from ...rounds.admission import Upload
from ...storage.records import Participation, Round, RoundState, Run


def require_current_session(fed: Federation, header: UploadHeader, round: Round) -> None:
    """Check that an update is masked for the current session. A failure is not recorded, so the site can mask again.

    Raises:
        StaleRound: The update is for another session, or the next attempt's session is not open yet.
        SecureSumFailed: The signed message is malformed.
    """
    session = fed.secagg.current(header.work)
    if session.attempt != round.attempt or session.descriptor.sid != SignedMessage.from_bytes(header.masked).sid:
        raise StaleRound("the update was masked for another attempt at this round")


class MaskedUpload(Upload):
    """A masked update."""

    def find_receipt(self, round: Round, part: Participation) -> Receipt | None:
        receipt = super().find_receipt(round, part)
        if receipt is None and self.header.masked and round.state is RoundState.COLLECTING:
            require_current_session(self.fed, self.header, round)
        return receipt

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        if not self.header.masked:
            raise InvalidUpdate(f"the update is not masked, but the run's protection is {run.plan.protection}")
        self.require_size(self.fed.secagg.current(self.header.work).state.upload_bytes)

    def accept(self, *, late: bool) -> Receipt:
        header, digest = self.header, bytes.fromhex(self.header.sha256)
        refusal = self.fed.secagg.receive(
            self.site, header.work, header.masked, words_digest=digest, num_bytes=header.num_bytes
        )
        if refusal is not None:
            error = abort(refusal.code, refusal.reason, refusal.blamed)
            return self.reject(error, late=error.reason == AbortCode.LATE)
        return super().accept(late=late)

    def is_awaited(self) -> bool:
        # After a crash an update may be resent while a later phase is already waiting for the same site.
        return self.site in self.fed.secagg.current(self.header.work).waiting
