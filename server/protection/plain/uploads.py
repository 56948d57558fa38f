"""The upload of an update that the server can read."""

from __future__ import annotations

from pathlib import Path

from ....algorithms.compression.auto import identify_compressor
from ....errors import InvalidUpdate, LayoutMismatch
from ....models.layout import Layout
from ...rounds.admission import Upload, process_bytes
from ...rounds.compression.updates import scan_upload
from ...storage.records import Round, Run


class PlainUpload(Upload):
    """An update, which may be compressed."""

    def check_header(self, run: Run, round: Round, layout: Layout) -> None:
        if self.header.masked:
            raise InvalidUpdate(f"the update is masked, but the run's protection is {run.plan.protection}")
        num_bytes = self.header.num_bytes
        if (compressor := identify_compressor(run.plan, round.number, layout, num_bytes)) is None:
            self.require_size(layout.update_bytes)
        elif not 0 < num_bytes <= (limit := compressor.max_bytes(layout)):
            raise LayoutMismatch(f"the compressed update has {num_bytes} bytes, expected at most {limit}")

    async def scan(self, layout: Layout, path: Path) -> None:
        plan = self.fed.runs.find(self.header.run).plan
        num_bytes = max(self.header.num_bytes, layout.update_bytes)  # a compressed update is decoded
        await process_bytes(num_bytes, scan_upload, plan, self.header.round, layout, path)
