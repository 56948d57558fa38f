"""The digests of whole model files. An operator fetches such a file, which the server assembles and never stores."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from sqlalchemy import select

from ..errors import ConfigError, Corrupt, NotFound, StorageUnavailable
from .federation import Federation
from .storage.bases import fetch_model, hash_whole, holds_base
from .storage.database import matching
from .storage.database.schema import BASE_BLOBS

DIGESTS_KEPT = 256


async def map_to_whole_digests(fed: Federation, run: str, stored: Iterable[str]) -> dict[str, str]:
    """Return the digest of the whole file of each of a run's round files whose base is at hand and intact."""
    whole: dict[str, str] = {}
    if not fed.runs.store.query(lambda: select(1).where(matching(BASE_BLOBS, "run")).limit(1), run=run):
        return whole
    for sha256 in set(filter(None, stored)):
        # A run must stay visible if its models are damaged or out of reach.
        with suppress(NotFound, Corrupt, ConfigError, OSError, StorageUnavailable), fed.blobs.pin() as pins:
            if not (known := sha256 in fed.whole_digests):
                await fetch_model(pins, sha256, with_base=True, patient=False)
            if known or ((file := fed.model_file(sha256)).is_round_file and holds_base(file)):
                whole[sha256] = await _get_whole_digest(fed, sha256)
    return whole


async def _get_whole_digest(fed: Federation, stored: str) -> str:
    digests = fed.whole_digests
    if stored not in digests:
        digests[stored] = asyncio.ensure_future(asyncio.to_thread(hash_whole, fed.model_file(stored)))
        if len(digests) > DIGESTS_KEPT:
            del digests[next(iter(digests))]
    try:
        return await asyncio.shield(digests[stored])
    except Exception:
        digests.pop(stored, None)
        raise
