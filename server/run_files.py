"""Fetching the files of runs from the object store. With the default local storage, there is nothing to fetch.

Synchronous code opens the models of live runs, so they are fetched before the server serves or a run becomes live. A
run's uploads follow before its round continues. Frozen tensors and the models of other runs are fetched on demand.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path

from ..errors import Corrupt
from ..protos.messages import Work
from .federation import Federation
from .storage.bases import fetch_model
from .storage.blobs import BlobPins
from .storage.database.schema import BASE_BLOBS
from .storage.records import ALIVE, Run


async def fetch_for_start(fed: Federation) -> None:
    """Fetch what the server needs to answer sites. A run whose object is lost pauses when it is resumed."""
    if not fed.blobs.files.is_cache:
        return

    async def fetch(run: Run) -> None:
        with suppress(Corrupt), fed.blobs.pin() as pins:
            await fetch_models(fed, pins, run)

    await asyncio.gather(*map(fetch, fed.runs.all(ALIVE)))


async def fetch_models(fed: Federation, pins: BlobPins, run: Run) -> None:
    """Fetch a run's models, states and patches, or raise Corrupt if one that training needs is lost."""
    if not fed.blobs.files.is_cache:
        return
    base = {row[0] for row in fed.runs.store.select(BASE_BLOBS, "sha256", run=run.id)}
    errors = await pins.try_fetch(fed.runs.blobs_in_use(run.id) - base)
    last = fed.rounds.last(run.id)
    if run.best_sha256 not in (run.initial_sha256, *(last.latest if last else ())):
        errors.pop(run.best_sha256 or "", None)  # training goes on without it
    await fetch_model(pins, run.initial_sha256)  # all of a run's models have the same manifest
    for error in errors.values():
        raise error


async def fetch_received(fed: Federation, run: Run) -> dict[Path, Corrupt]:
    """Fetch the uploads and relayed messages of a run, and return the error for each that is lost."""
    files = fed.inbox.files
    return await files.fetch(files.list_remote(fed.inbox.folder / run.id))


async def fetch_file(fed: Federation, path: Path) -> None:
    """Fetch a file that a site is about to download, or raise Corrupt."""
    with fed.blobs.files.keep_cached([path]):  # marks it as used
        for error in (await fed.blobs.files.fetch([path])).values():
            raise error


async def fetch_layout(fed: Federation, site: str, work: Work) -> None:
    """Fetch the model against which an upload is checked. A site may still upload for a run that has ended."""
    if fed.blobs.files.is_cache and fed.participations.find(work, site) is not None:
        with fed.blobs.pin() as pins:
            await fetch_model(pins, fed.runs.find(work.run).initial_sha256)


def list_live_blobs(fed: Federation) -> set[str]:
    """Return the digests of the blobs that must stay in the cache."""
    return set[str]().union(*(fed.runs.blobs_in_use(run.id) for run in fed.runs.all(ALIVE)))
