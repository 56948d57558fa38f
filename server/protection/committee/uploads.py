"""Admission checks for contributions, the uploads of a committee round. Only the members can check their content."""

from __future__ import annotations

from ....errors import InvalidUpdate, ProtocolError, StaleRound
from ....models.layout import Layout
from ....privacy.committee.protocol.contribution import contribution_bytes
from ....privacy.committee.protocol.header import ContributionHeader
from ....privacy.committee.protocol.job import CHECKED_VERSION
from ....privacy.secagg.crypto.signing import site_id
from ....protos.messages import Receipt, UploadHeader
from ...federation import Federation
from ...rounds.admission import Upload
from ...storage.records import Participation, Round, RoundState, Run, Verdict


class Contribution(Upload):
    """A site's secret-shared input to one stage. ``header.masked`` is its signed header."""

    def find_receipt(self, round: Round, part: Participation) -> Receipt | None:
        if round.state is RoundState.COLLECTING and (receipt := find_contribution_receipt(self.fed, part, self.header)):
            return receipt
        return super().find_receipt(round, part)

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        if round.state is RoundState.COLLECTING:
            require_valid_contribution(self.fed, self.site, self.header)

    def record(self, verdict: Verdict) -> None:
        header = self.header
        self.fed.participations.settle(header.work, self.site, verdict, upload=header, contribution=header.masked)


def find_contribution_receipt(fed: Federation, part: Participation, header: UploadHeader) -> Receipt | None:
    """Return a receipt if the site has already contributed to the open stage, otherwise None.

    Raises:
        StaleRound: The stage does not await this contribution. Nothing is recorded, so the site can answer the next.
    """
    stage = fed.committee.find(header.run, header.round)
    try:
        signed = ContributionHeader.from_bytes(header.masked)
        digest, version = signed.descriptor_digest, 1 if signed.limits is None else CHECKED_VERSION
    except ProtocolError:  # ``require_valid_contribution`` rejects it
        digest, version = None, 1
    if stage is None or digest not in (None, stage.descriptor.digest) or version > stage.version:
        raise StaleRound("the contribution is for another stage of this round, or for another attempt")
    if part.verdict is Verdict.ACCEPTED and digest is not None:
        return Receipt(True)
    if part.verdict is Verdict.ABSENT or (part.verdict is Verdict.ASKED and stage.uploads is not None):
        raise StaleRound("this stage of the round continues without the site's contribution")
    return None


def require_valid_contribution(fed: Federation, site: str, header: UploadHeader) -> None:
    """Check a contribution's signed header and size against the open stage, or raise InvalidUpdate."""
    stage = fed.committee.current(header.run, header.round)
    try:
        signed = ContributionHeader.from_bytes(header.masked)
    except ProtocolError as error:
        raise InvalidUpdate(f"the upload is not a contribution to the committee: {error}") from None
    signed.verify(stage.descriptor, fed.rosters.roster(stage.roster_version))
    key = fed.registry.signing_keys().get(site)
    if key is None or signed.site != site_id(key):
        raise InvalidUpdate(f"the contribution of {site} is signed by another site")
    if signed.sha256.hex() != header.sha256:
        raise InvalidUpdate("the contribution's signed header names another file than the one uploaded")
    if header.num_bytes != (expected := contribution_bytes(stage.descriptor)):
        raise InvalidUpdate(f"the contribution has {header.num_bytes} bytes, expected {expected}")
