"""After a round that is spent: who is left out of the next ones, what protects them, what is asked of the others."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

from ...errors import SecureSumFailed
from ...plan import Plan, Protection
from ...privacy.secagg.abort import AbortCode
from ...privacy.secagg.planning.fallback import count_held_out, shrink_plan
from ...privacy.secagg.planning.validation import validate_secagg_model
from ...protos.messages import Phase, Work
from ..federation import Federation
from ..storage.records import Participation, Round, RoundState, Run, Verdict
from ..validation import validate_plan

RESTART_HINT = "begin another run with a model that nobody has trained from"


@dataclass(frozen=True, slots=True)
class Exclusions:
    """The sites that are left out of a round.

    Attributes:
        spoilers: those that have spoilt an attempt at it, or a round just before it.
        resting: those of spent sums that rest, so that no two sums tell of a few sites (``privacy.secagg.reuse``).
    """

    spoilers: frozenset[str]
    resting: frozenset[str]

    @property
    def all(self) -> frozenset[str]:
        """All of them."""
        return self.spoilers | self.resting


def find_exclusions(fed: Federation, run: Run, number: int) -> Exclusions:
    """Who is left out of a round; the same from the same records.

    Of each sum that was spent on the model as many sites as may collude, and three more, are in no later one: the
    spoilers, and others by lot. In an asynchronous run all rest who were asked for what they had trained from that
    model, and the others go on.
    """
    spoilers, resting = set(fed.secagg.list_blamed(Work(run.id, number, Phase.TRAIN))), set[str]()
    asked_later: set[str] = set()
    for spent in fed.rounds.list_aborted_before(run.id, number):
        parts = fed.participations.in_phase(run.id, spent.number, Phase.TRAIN)
        blamed = find_faulty_sites(parts)
        spoilers |= blamed
        if run.plan.buffer is not None:
            prepared = fed.participations.in_phase(run.id, spent.number, Phase.PREPARE)
            resting |= {part.site for part in prepared if part.combined_in is not None}
            continue
        summed = {part.site for part in parts if part.summed} - asked_later
        wanted = count_held_out(run.plan, len(parts)) - len(summed & blamed)
        resting |= set(_shuffled(spent, summed - blamed)[: max(0, wanted)])
        asked_later |= {part.site for part in parts}
    return Exclusions(frozenset(spoilers), frozenset(resting - spoilers))


def find_faulty_sites(parts: Iterable[Participation]) -> set[str]:
    """Those in a spent round that are known to have spoilt it."""
    return {part.site for part in parts if (part.verdict, part.code) == (Verdict.REJECTED, AbortCode.BAD_DEALER)}


def reduce_plan(fed: Federation, run: Run, base_sha256: str, out: Exclusions) -> Plan:
    """What the plan asks of those that are left.

    Raises:
        ConfigError: they are too few for its rule, or for the policies that sites usually have.
    """
    plan = shrink_plan(run.plan, spoilers=len(out.spoilers), resting=len(out.resting))
    validate_plan(plan)
    validate_secagg_model(plan, fed.layout(base_sha256))
    return plan


def select_next_mode(fed: Federation, run: Run, previous: Round | None) -> Protection:
    """What protects the next round; after one that is spent, it hangs on what that was protected by.

    Raises:
        SecureSumFailed: the one before is spent, and there is no next one.
    """
    plan = run.plan
    if previous is None or previous.state is not RoundState.SPENT:
        return plan.protection
    in_a_row = len(fed.rounds.list_aborted_before(run.id, previous.number + 1))
    if in_a_row > plan.max_failed_rounds:
        told = f"max_failed_rounds is {plan.max_failed_rounds}, and {in_a_row} in a row are spent"
        raise SecureSumFailed(f"{previous.reason}; {told}: {RESTART_HINT}")
    if previous.protection == "sketch" and plan.buffer is not None:
        return previous.protection
    if previous.protection == "sketch":
        if plan.secure.fallback == "none":
            raise SecureSumFailed(f"{previous.reason}; the plan has no fallback: {RESTART_HINT}")
        return plan.secure.fallback or "shares"
    if previous.protection == "groups":
        raise SecureSumFailed(f"{previous.reason}; every group was summed, and none can rest: {RESTART_HINT}")
    if not find_faulty_sites(fed.participations.in_phase(run.id, previous.number, Phase.TRAIN)):
        raise SecureSumFailed(f"{previous.reason}; nobody knows who has spoilt it: {RESTART_HINT}")
    return previous.protection


def _shuffled(spent: Round, sites: Iterable[str]) -> list[str]:
    def draw(site: str) -> str:
        return hashlib.sha256(f"foedus/resting/{spent.run}/{spent.number}/{site}".encode()).hexdigest()

    return sorted(sites, key=draw)
