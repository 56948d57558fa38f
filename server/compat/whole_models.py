"""Whole model files for operators, and for sites that cannot read round files, such as those of release 0.1.0.

In a plain round and in an evaluation, such a site alone knows the model by the digest of its whole file, which the
server assembles on download and never stores. Secure aggregation and gossip need all sites to agree on one digest, so
there the run continues with whole files.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from ...core.protections import MODES
from ...errors import ConfigError, Corrupt, NotFound, StorageUnavailable
from ...models.modelfile import model_bytes
from ...plan import Protection
from ...protos.assignments import UPGRADE_TASK_FOR_BASE
from ...protos.messages import Assignment, Work
from ..federation import Federation
from ..storage.bases import fetch_model, hash_whole, holds_base, scratch_files, write_whole
from ..storage.records import Run, get_model

DIGESTS_KEPT = 256


def may_need_whole_models(fed: Federation, site: str) -> bool:
    """Return False if a site's session says that it reads round files. A transfer can outlive a session."""
    session = fed.sessions.get(site)
    return session is None or not session.hello.reads_round_files


async def adapt_assignment(fed: Federation, assignment: Assignment) -> Assignment | None:
    """Return the assignment for a site that needs whole models, or one that it refuses with a request to upgrade.

    If the stored base is damaged, pause the run and return None.
    """
    try:
        await _fetch_base(fed, assignment.model_sha256)
        file = fed.model_file(assignment.model_sha256)
        if not file.is_round_file:
            return assignment
        shared = assignment.peers is not None or (
            assignment.work.phase.trains and MODES[assignment.protection].hides_updates
        )
        if shared or not holds_base(file):
            return replace(assignment, task=UPGRADE_TASK_FOR_BASE)
        sha256 = await _get_whole_digest(fed, assignment.model_sha256)
        return replace(assignment, model_sha256=sha256, model_bytes=model_bytes(file.layout))
    except NotFound:  # the work has ended, and a release follows
        return assignment
    except Corrupt as error:
        fed.hold(assignment.work.run, str(error))
        return None


async def find_stored_digest(fed: Federation, sha256: str, candidates: Iterable[str | None]) -> str | None:
    """Return the round file among ``candidates`` whose whole file has the digest ``sha256``, or None."""
    for stored in list(filter(None, candidates)):
        with suppress(NotFound):
            await _fetch_base(fed, stored)
            known = stored in fed.whole_digests or ((file := fed.model_file(stored)).is_round_file and holds_base(file))
            if known and await _get_whole_digest(fed, stored) == sha256:
                return stored
    return None


async def map_to_whole_digests(fed: Federation, run: str, stored: Iterable[str]) -> dict[str, str]:
    """Return the digest of the whole file of each of a run's round files whose base is at hand and intact."""
    whole: dict[str, str] = {}
    if not fed.runs.store.query("SELECT 1 FROM base_blobs WHERE run = ? LIMIT 1", run):
        return whole
    for sha256 in set(filter(None, stored)):
        # A run must stay visible if its models are damaged or out of reach.
        with suppress(NotFound, Corrupt, ConfigError, OSError, StorageUnavailable), fed.blobs.pin() as pins:
            if not (known := sha256 in fed.whole_digests):
                await fetch_model(pins, sha256, with_base=True, patient=False)
            if known or ((file := fed.model_file(sha256)).is_round_file and holds_base(file)):
                whole[sha256] = await _get_whole_digest(fed, sha256)
    return whole


async def translate_digest(fed: Federation, site: str, work: Work, sha256: str) -> str:
    """Return the server's digest for the model that a site names in its response to ``work``."""
    if not may_need_whole_models(fed, site) or (round := fed.rounds.find(work.run, work.round)) is None:
        return sha256
    expected = get_model(round, work.phase)
    return sha256 if sha256 == expected else await find_stored_digest(fed, sha256, [expected]) or sha256


async def choose_start(
    fed: Federation, run: Run, number: int, protection: Protection, sha256: str, sites: Iterable[str]
) -> str:
    """Return the digest of the model that a round starts from, storing its whole file if one of ``sites`` needs it.

    The caller must record the digest before it awaits anything, or the file may be collected.
    """
    previous = fed.rounds.last(run.id)
    if previous is None:
        may_change = run.plan.gossip is not None or MODES[protection].uses_session
    else:  # sites recognise a model that they have masked an update for by its digest, so only a new one may change
        is_new = previous.number < number and previous.model_sha256 is not None and run.plan.gossip is None
        may_change = is_new and MODES[protection].uses_session
    if not may_change or not any(fed.sessions.get(site) and may_need_whole_models(fed, site) for site in sites):
        return sha256
    await _fetch_base(fed, sha256)
    file = fed.model_file(sha256)
    if not file.is_round_file or not holds_base(file):
        return sha256
    with scratch_files(fed.blobs, f"{run.id}-whole") as path, fed.blobs.pin() as pins:
        whole = await asyncio.to_thread(write_whole, file, path)
        await pins.add([whole])
    return whole.sha256


async def _fetch_base(fed: Federation, sha256: str) -> None:
    with fed.blobs.pin() as pins:  # the blobs of a live run are never evicted
        await fetch_model(pins, sha256, with_base=True)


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
