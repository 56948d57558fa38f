"""Adapt a run's sessions to the limits that its sites state, so that a default plan also runs with strict sites.

Sites enforce their limits themselves. A site that is ignored here refuses the session.
"""

from __future__ import annotations

from collections.abc import Collection

from ....plan import Plan
from ....privacy.secagg.crypto.roster import Roster
from ....privacy.secagg.parameters.colluders import MIN_HONEST, resolve_colluders
from ....protos.features import find_colluding_all_but
from ....protos.messages import Phase, Refusal
from ...federation import Federation
from ...notices import record_notice
from ...rounds.objections import needs_only_equal_weights
from ...storage.records import Notice, Round, Run

# The run's notice with this code is also the durable record of the decision.
EQUAL_WEIGHTS = "secagg_weights_refused"


def uses_equal_weights(fed: Federation, run: Run) -> bool:
    """Return whether the run has fallen back to equal weights, which it keeps to its end."""
    return fed.runs.has_notice(run.id, EQUAL_WEIGHTS)


def list_refusing_weights(fed: Federation, round: Round) -> list[str]:
    """Return the sites that have refused the round's attempt only because of its weights."""
    parts = fed.participations.in_phase(round.run, round.number, Phase.TRAIN)
    return sorted(part.site for part in parts if needs_only_equal_weights(part))


def is_weight_refusal_settled(fed: Federation, refusal: Refusal) -> bool:
    """Return whether a refusal concerns the weights of a session that one with equal weights has replaced."""
    session = fed.secagg.find(refusal.work) if needs_only_equal_weights(refusal) else None
    return session is not None and session.descriptor.has_equal_weights


def fall_back_to_equal_weights(fed: Federation, round: Round, refusing: Collection[str]) -> Round:
    """Record the fall-back and return the round's next attempt.

    It has the same cohort and the same assignment, so every site keeps its training.
    """
    text = (
        f"all updates have equal weight from round {round.number} on, because a site with strict limits "
        f"({', '.join(refusing)}) refuses unequal weights, which can reveal an update. To keep the plan's weights, "
        "each such site sets secure.example_weights = true in its policy.toml, or the plan uses DP-SGD within the "
        "site's budget or secure.dp_sgd_epsilon"
    )
    record_notice(fed, round.run, Notice(EQUAL_WEIGHTS, text), round.number)
    return fed.rounds.open(
        round.run,
        round.number,
        available=round.available,
        cohort=[part.site for part in fed.participations.in_phase(round.run, round.number, Phase.TRAIN)],
        target=round.target,
        quorum=round.quorum,
        protection=round.protection,
        base_sha256=round.base_sha256,
        base_optimizer_sha256=round.base_optimizer_sha256,
        base_aggregator_sha256=round.base_aggregator_sha256,
    )


def count_assumed_colluders(fed: Federation, sites: Collection[str], roster: Roster, num_summed: int) -> int:
    """Return the most colluders that one of the sites assumes and that a sum of ``num_summed`` sites withstands."""
    stated = (find_colluding_all_but(live.hello) for live in filter(None, map(fed.sessions.get, sites)))
    assumed = (len(roster.public_keys) - all_but for all_but in stated if all_but)
    return max((colluders for colluders in assumed if colluders + MIN_HONEST <= num_summed), default=0)


def map_announced_sizes(fed: Federation, run: Run, sites: Collection[str]) -> dict[str, int]:
    """Return the size of a sum that each site with ``colluding_all_but`` needs, if the plan leaves colluders open."""
    plan, roster = run.plan, fed.rosters.latest()
    if roster is None or plan.secure.colluders is not None:
        return {}
    sizes = {}
    for live in filter(None, map(fed.sessions.get, sites)):
        all_but = find_colluding_all_but(live.hello)
        if all_but and all_but < len(roster.public_keys):
            sizes[live.site] = len(roster.public_keys) - all_but + MIN_HONEST
    return sizes


def raise_colluders(fed: Federation, run: Run, plan: Plan, sites: Collection[str], roster: Roster, quorum: int) -> Plan:
    """Return the plan with the colluders that its sites assume, unless it states them or its quorum is too small."""
    colluders = count_assumed_colluders(fed, sites, roster, quorum)
    if plan.secure.colluders is not None or colluders <= resolve_colluders(plan, len(sites)):
        return plan
    text = (
        f"masks withstand the server with {colluders} of the roster's {len(roster.public_keys)} sites, as a site's "
        "policy requires (secure.colluding_all_but); fewer sites may therefore drop out after their upload"
    )
    text += ", and each site adds more noise" * plan.noises_sum
    record_notice(fed, run.id, Notice("secagg_colluders_raised", text, "info"))
    return plan.model_copy(update={"secure": plan.secure.model_copy(update={"colluders": colluders})})
