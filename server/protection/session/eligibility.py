"""The sites that a session can use, and the smaller cohort that remains after exclusions."""

from __future__ import annotations

from collections.abc import Collection

from ....errors import RESTART_HINT, ConfigError, SecureSumFailed
from ....plan import Cohort
from ...federation import Federation
from ...rounds.protection import Attempt
from ...storage.records import Run
from ..roster import list_roster_sites
from .recovery import Exclusions, find_exclusions, reduce_plan


def list_eligible(fed: Federation, run: Run, number: int) -> list[str]:
    """Return the run's connected sites whose updates round ``number`` can use."""
    return filter_eligible(fed, fed.available_to(run), find_exclusions(fed, run, number))


def filter_eligible(fed: Federation, available: Collection[str], out: Exclusions) -> list[str]:
    """Return the available sites that are in the roster and not excluded."""
    return sorted(set(available) & set(list_roster_sites(fed)) - out.all)


def reduce_cohort(fed: Federation, run: Run, attempt: Attempt, exclusions: Exclusions) -> list[Cohort]:
    """Return the reduced cohort settings for a round with exclusions, or an empty list if there are none.

    Raises:
        SecureSumFailed: The remaining sites are too few for both the reduced and the original plan.
    """
    if not exclusions.all:
        return []
    asynchronous, why = run.plan.buffer is not None, ""
    try:
        if not asynchronous:  # asynchronous rounds already require only the minimum
            return [reduce_plan(fed, run, attempt.base_sha256, exclusions).cohort]
    except ConfigError as error:
        why = f": {error}"
    training = list(filter(run.plan.cohort.admits, {*list_roster_sites(fed)} - fed.registry.hosts()))
    left, needed = filter_eligible(fed, training, exclusions), run.plan.cohort.sites_needed
    if exclusions.held_out and len(left) < (run.plan.fewest_updates if asynchronous else needed):
        (aborted, *_) = fed.rounds.list_aborted_before(run.id, attempt.number)
        shortage = (
            f"the next round must exclude {len(exclusions.all)} sites, and the remaining {len(left)} are too few{why}"
        )
        raise SecureSumFailed(f"{aborted.reason}; {shortage}; {RESTART_HINT}")
    return []
