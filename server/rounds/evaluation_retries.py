"""Retries of an evaluation at the sites where it failed."""

from __future__ import annotations

import asyncio

from ...protos.messages import Work
from ..federation import Federation
from ..storage.records import Participation, Round, Run, Verdict
from ..storage.retries import count_refusals
from .responses import collect_responses
from .retries import is_free_to_repeat, wait_for_required
from .selection_state import load_selection, will_refuse
from .site_states import list_required
from .stopping import is_last_round

DELAYS_SECONDS = (1.0, 5.0)  # before each retry


def is_awaited(run: Run, round: Round) -> bool:
    """Return whether a round's evaluation waits for the required sites."""
    return run.plan.buffer is None or is_last_round(run, round)


async def retry_failures(fed: Federation, run: Run, round: Round, work: Work) -> None:
    """Ask the sites whose evaluation failed again, and wait for them. Call this before masked metrics are summed.

    A private evaluation that has crashed is not retried, because the site would charge its ledger again. One that has
    failed a check of the site's data, device or disk keeps its charge.
    """
    while is_awaited(run, round):
        silent = [part.site for part in _list_parts(fed, work) if part.verdict is Verdict.ASKED]
        if not await wait_for_required(fed, run, round, work, silent):
            break
        required = list_required(fed, run, work.phase)
        parts = [part for part in _list_parts(fed, work) if part.site in required]
        await collect_responses(fed, run, round, work, parts)
    while failures := _count_failures(fed, run, work):
        await asyncio.sleep(DELAYS_SECONDS[max(failures.values()) - 1])
        for site in failures:
            fed.participations.settle(work, site, Verdict.ASKED)
        # Sites that have timed out are not waited for again.
        parts = [part for part in _list_parts(fed, work) if part.site in failures or part.verdict is Verdict.ACCEPTED]
        await collect_responses(fed, run, round, work, parts)


def _count_failures(fed: Federation, run: Run, work: Work) -> dict[str, int]:
    """Return the number of failures of each site that has a retry left."""
    parts = [part for part in _list_parts(fed, work) if part.verdict is Verdict.REFUSED and not will_refuse(part)]
    if run.plan.evaluation.privacy is not None:
        parts = list(filter(is_free_to_repeat, parts))
    failed = {part.site for part in parts}
    if failed and (expected := load_selection(fed, run).expected):
        failed &= expected  # a site whose evaluation always fails must not delay every round
    if not failed:
        return {}
    counts, limit = count_refusals(fed.runs.store, work), min(len(DELAYS_SECONDS), run.plan.max_failed_rounds)
    return {site: counts[site] for site in sorted(failed) if 0 < counts[site] <= limit}


def _list_parts(fed: Federation, work: Work) -> list[Participation]:
    return fed.participations.in_phase(work.run, work.round, work.phase)
