"""The uploads and downloads of an in-process simulation, compressed by the production code and counted."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from pathlib import Path

from ...algorithms.compression.stream import Chunk
from ...algorithms.compression.uploads import UpdateCompressor
from ...client_sdk.task import job_seed
from ...models.layout import Layout
from ...models.modelfile import round_bytes
from ...models.site_state import SiteState
from ...plan import Plan
from ...protos.bounds import MAX_PATCHES
from ...server.rounds.compression.patched_model import patch_model
from ...server.storage.blobs import WrittenFile


class Links:
    """The links between the server and all sites. As in a deployment, a site keeps the last model that it downloaded.

    Attributes:
        upload_bytes: The bytes of all updates so far.
        download_bytes: The bytes of all models, patches and broadcasts so far, without a frozen base.
        residual: The file with the difference between the exact model and the one that sites receive, if any.
    """

    def __init__(self, plan: Plan, layout: Layout) -> None:
        self.upload_bytes = self.download_bytes = 0
        self.residual: Path | None = None
        self._plan = plan
        self._model_bytes = round_bytes(layout)
        self._version = 0
        self._held: dict[str, int] = {}  # the version of the model at each site
        self._patch_bytes: deque[int] = deque(maxlen=MAX_PATCHES)

    def download(self, site: str, extra_bytes: int = 0) -> None:
        """Count what a site needs to get the current model."""
        missed = self._version - self._held.get(site, -MAX_PATCHES - 1)
        patches = list(self._patch_bytes)[-missed:] if missed else []
        self.download_bytes += min(sum(patches), self._model_bytes) if len(patches) == missed else self._model_bytes
        self.download_bytes += extra_bytes
        self._held[site] = self._version

    def upload(
        self, number: int, site: str, layout: Layout, update: Iterable[Chunk], state: SiteState
    ) -> Iterable[Chunk]:
        """Return the update file that the server decodes from a site's upload."""
        if (compressor := UpdateCompressor.for_plan(self._plan, number)) is None:
            return self._count(update)
        upload = compressor.compress(layout, update, state, job_seed(self._plan.seed, number, site))
        return compressor.decompress(layout, self._count(upload))

    def publish(self, number: int, old: Path, new: WrittenFile, stem: Path) -> Path:
        """Return the file of the model that follows ``old``. See ``patch_model`` for the arguments."""
        self._version += 1
        if (settings := self._plan.download_compression) is None:
            return new.path
        patched = patch_model(settings, old, new, self.residual, stem, last=number >= self._plan.rounds)
        self.residual = patched.residual.path if patched.residual else None
        self._patch_bytes.append(patched.patch.path.stat().st_size if patched.patch else self._model_bytes)
        return patched.model.path

    def _count(self, chunks: Iterable[Chunk]) -> Iterator[Chunk]:
        for chunk in chunks:
            self.upload_bytes += len(chunk)
            yield chunk
