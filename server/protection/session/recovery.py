"""Recovery when secure aggregation fails after unmasking began, so that a simple retry could reveal an update.

Selects the sites to exclude from the next round and settings for the smaller cohort.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

from ....algorithms.compression.uploads import shrink_layout
from ....errors import RESTART_HINT, SecureSumFailed
from ....plan import Plan
from ....planning.validation import validate_plan
from ....privacy.secagg.abort import AbortCode
from ....privacy.secagg.parameters.colluders import MIN_HONEST, resolve_colluders
from ....privacy.secagg.planning.validation import validate_secagg_model
from ....protos.messages import Phase, Work
from ...federation import Federation
from ...storage.records import Participation, Round, RoundState, Run, Verdict


@dataclass(frozen=True, slots=True)
class Exclusions:
    """Sites that are excluded from a round.

    Attributes:
        faulty: Sites that corrupted an attempt at this round, or an aborted round just before it.
        held_out: Contributors to aborted sums that are excluded so that no two sums differ by only a few sites.
    """

    faulty: frozenset[str]
    held_out: frozenset[str]

    @property
    def all(self) -> frozenset[str]:
        return self.faulty | self.held_out


def find_exclusions(fed: Federation, run: Run, number: int) -> Exclusions:
    """Determine the sites excluded from round ``number``. The result depends only on stored records.

    From each aborted sum of the current model, colluders + 3 sites are excluded: the faulty ones, then a pseudorandom
    choice of others. An asynchronous run excludes every site whose update of that model was requested.
    """
    faulty, held_out = set(fed.secagg.list_blamed(Work(run.id, number, Phase.TRAIN))), set[str]()
    asked_later: set[str] = set()
    for aborted in fed.rounds.list_aborted_before(run.id, number):
        parts = fed.participations.in_phase(run.id, aborted.number, Phase.TRAIN)
        blamed = find_faulty_sites(parts)
        faulty |= blamed
        if run.plan.buffer is not None:
            prepared = fed.participations.in_phase(run.id, aborted.number, Phase.PREPARE)
            held_out |= {part.site for part in prepared if part.combined_in is not None}
            continue
        summed = {part.site for part in parts if part.summed} - asked_later
        wanted = resolve_colluders(run.plan, len(parts)) + MIN_HONEST - len(summed & blamed)
        held_out |= set(_shuffle(aborted, summed - blamed)[: max(0, wanted)])
        asked_later |= {part.site for part in parts}
    return Exclusions(frozenset(faulty), frozenset(held_out - faulty))


def find_faulty_sites(parts: Iterable[Participation]) -> set[str]:
    """Return the sites that are known to have corrupted an aborted round."""
    return {part.site for part in parts if (part.verdict, part.code) == (Verdict.REJECTED, AbortCode.BAD_DEALER)}


def reduce_plan(fed: Federation, run: Run, base_sha256: str, out: Exclusions) -> Plan:
    """Adapt the plan to the sites that remain after the exclusions.

    Raises:
        ConfigError: They are too few for the aggregation rule or for the usual site policies.
    """
    cohort = run.plan.cohort
    sizes = {"minimum": cohort.minimum, "count": cohort.count, "quorum": cohort.quorum}
    lowered = {key: max(1, size - len(out.all)) for key, size in sizes.items() if size is not None}
    plan = run.plan.model_copy(update={"cohort": cohort.model_copy(update=lowered)})
    validate_plan(plan)
    validate_secagg_model(plan, shrink_layout(fed.layout(base_sha256), plan.upload_compression))
    return plan


def require_next_round(fed: Federation, run: Run, previous: Round) -> None:
    """Check that a round may follow ``previous``.

    Raises:
        SecureSumFailed: The previous round was aborted after unmasking and the run cannot continue.
    """
    plan = run.plan
    if previous.state is not RoundState.SPENT:
        return
    in_a_row = len(fed.rounds.list_aborted_before(run.id, previous.number + 1))
    if in_a_row > plan.max_failed_rounds:
        cause = (
            f"max_failed_rounds is {plan.max_failed_rounds}, and {in_a_row} round(s) in a row were aborted "
            "after unmasking"
        )
        raise SecureSumFailed(f"{previous.reason}; {cause}: {RESTART_HINT}")
    if not find_faulty_sites(fed.participations.in_phase(run.id, previous.number, Phase.TRAIN)):
        raise SecureSumFailed(f"{previous.reason}; the faulty site is unknown: {RESTART_HINT}")


def _shuffle(aborted: Round, sites: Iterable[str]) -> list[str]:
    def draw(site: str) -> str:
        return hashlib.sha256(f"foedus/resting/{aborted.run}/{aborted.number}/{site}".encode()).hexdigest()

    return sorted(sites, key=draw)
