"""The server's side of ``protection = "homomorphic"``. Rounds are collected like plain ones."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterator
from pathlib import Path

from ....errors import Corrupt, InvalidUpdate
from ....models.layout import Layout
from ....privacy.secagg.crypto.signing import site_id
from ....protos.messages import UploadHeader
from ....server.model_update.aggregate import EncryptedAggregate
from ....server.protection.plain.mode import PlainCollection
from ....server.protection.roster import require_in_roster
from ....server.rounds.admission import Upload
from ....server.rounds.closed_round import ClosedRound
from ....server.rounds.protection import Attempt, CohortRequest
from ....server.storage.blobs import WrittenFile, hashed_file
from ....server.storage.records import Round, Run, UpdateScore
from ..encoding import MAX_SITES, count_ciphertexts
from ..files import EncryptedHeader, count_upload_bytes, read_ciphertexts, sum_uploads


class EncryptedUpload(Upload):
    """A site's encrypted model."""

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        if not self.header.masked:
            raise InvalidUpdate(f"the update is not encrypted, but the run's protection is {run.plan.protection}")
        self.require_size(count_upload_bytes(layout))

    async def scan(self, layout: Layout, path: Path) -> None:
        try:
            await asyncio.to_thread(lambda: sum(1 for _ in read_ciphertexts(path, 0, count_ciphertexts(layout))))
        except Corrupt as error:
            raise InvalidUpdate(str(error)) from None


class EncryptedRounds(PlainCollection):
    """The mode ``homomorphic``. Only the sites to which a submitter has sealed the run's key can take part."""

    sites_detect_invalid = True

    def shape_cohort(self, run: Run, attempt: Attempt, available: list[str]) -> CohortRequest:
        return CohortRequest(self.filter_eligible(run, attempt.number, available), most=MAX_SITES)

    def filter_eligible(self, run: Run, number: int, sites: Collection[str]) -> list[str]:
        return sorted(self._list_key_holders(run).intersection(sites))

    def filter_evaluators(self, run: Run, sites: set[str]) -> set[str]:
        return sites & self._list_key_holders(run)

    def explain_ineligible(self, run: Run, number: int, sites: Collection[str]) -> dict[str, str]:
        return {site: f"it lacks the run's key; {_describe_sharing(run, site)}" for site in sites}

    def describe_shortage(self, run: Run, number: int, connected: Collection[str]) -> Iterator[str]:
        if lacking := sorted({*connected} - self._list_key_holders(run)):
            yield f"without the run's key: {', '.join(lacking)} ({_describe_sharing(run, 'SITE')})"

    def require_can_join(self, run: Run, site: str) -> None:
        require_in_roster(self.fed, site)

    def describe_removal(self, sites: Collection[str]) -> Iterator[str]:
        if sites:
            yield "A removed site keeps the run's key, and can read any later update that the server gives it."

    def open_upload(self, site: str, header: UploadHeader) -> Upload:
        return EncryptedUpload(self.fed, site, header)

    async def aggregate(self, round: ClosedRound) -> EncryptedAggregate:
        run, initial = round.run, round.context.model
        uploads = [self.fed.inbox.update(run.id, number, part.site) for number, part in round.parts]
        header = EncryptedHeader(
            round=round.record.number,
            initial_sha256=run.initial_sha256,
            initial_bytes=initial.path.stat().st_size,
            num_ciphertexts=count_ciphertexts(initial.layout),
            num_sites=len(uploads),
        )

        def write_sum() -> WrittenFile:
            with hashed_file(round.context.scratch("model")) as file:
                for block in sum_uploads(header, uploads):
                    file.write(block)
            return file.written

        scores = {part.site: UpdateScore(number, weight=None, score=None) for number, part in round.parts}
        return EncryptedAggregate(await asyncio.to_thread(write_sum), scores)

    def _list_key_holders(self, run: Run) -> set[str]:
        sealed = (signed.statement.sealed_key for signed in self.fed.signatures.chain(run.id))
        ids = {id for key in sealed if key for id in key.boxes}
        return {site for site, key in self.fed.registry.signing_keys().items() if site_id(key).hex() in ids}


def _describe_sharing(run: Run, site: str) -> str:
    return f"once it is on the roster, the submitter runs 'foedus run amend {run.id} --add-site {site}'"
