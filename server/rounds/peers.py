"""Membership of gossip rounds, and the handling of members' reports.

Members train, then average their models with their neighbours' (``MIX``). In a global merge (``UNITE``), an elected
leader site combines all models into one.
"""

from __future__ import annotations

import statistics
from typing import Final

from ...aggregators.gossip.topology import choose_cyclic_site
from ...algorithms.private_training.selection import select_private_training
from ...algorithms.tuning.algorithm import choose_units
from ...errors import StaleRound
from ...plan import AGREEMENT
from ...planning.byzantine import count_outvoting
from ...protos.messages import Delivery, Evaluation, Peers, Phase, Work
from ..federation import Federation
from ..storage.records import HANDED_ON, Round, RoundState, Run, Verdict
from .sampling import uses_median

GOSSIP_PHASES: Final = (Phase.TRAIN, Phase.MIX, Phase.UNITE)  # of a round, in this order


def build_peers(fed: Federation, run: Run, round: Round, phase: Phase) -> Peers | None:
    """Build the peer information of an assignment, or return None outside gossip runs."""
    if run.plan.gossip is None:
        return None
    due = run.plan.evaluation.due(round.number, run.plan.rounds)
    if phase is Phase.UNITE:
        records = fed.gossip.list_peer_records(list_assigned(fed, run, round, phase))
        rule = run.plan.aggregator if run.plan.gossip.topology == "leader" else None
        return Peers(
            run.plan.gossip, round.attempt, records, list_leader_candidates(fed, run, round), due, aggregator=rule
        )
    members = [part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)]
    mixes = phase is Phase.MIX
    # If the run ends with a global merge, the merged model is evaluated instead.
    evaluates = mixes and due and not (run.plan.gossip.unites and round.number >= run.plan.rounds)
    return Peers(
        run.plan.gossip,
        round.attempt,
        fed.gossip.list_peer_records(members),
        _list_model_holders(fed, run, round).intersection(members),
        evaluates=evaluates,
        delivered=fed.gossip.list_deliveries(run.id, round.number) if mixes else frozenset(),
        left=list_departed(fed, Work(run.id, round.number, phase)) if mixes else frozenset(),
        typical_examples=_find_typical_examples(fed, run, round.number),
    )


def _find_typical_examples(fed: Federation, run: Run, number: int) -> int:
    """Return the mean size of the sites that last trained in a tuned run, or the median if some may be Byzantine."""
    plan = run.plan
    if plan.gossip is None or not select_private_training(plan).measuring_rounds:
        return 0
    if plan.gossip.topology == "leader" and choose_units(plan) != "noise":  # its rule weights or selects the updates
        return 0
    for earlier in reversed(range(1, number)):
        parts = fed.participations.in_phase(run.id, earlier, Phase.TRAIN)
        sizes = [min(part.num_examples, plan.aggregator.max_examples) for part in parts if part.num_examples]
        if len(sizes) < count_outvoting(plan):
            continue
        if uses_median(plan):
            return round(statistics.median(sizes))
        return round(statistics.mean(sizes))
    return 0


def list_departed(fed: Federation, work: Work) -> frozenset[str]:
    """Return the members that left during a round after handing their state to their neighbours."""
    parts = fed.participations.in_phase(work.run, work.round, work.phase)
    return frozenset(part.site for part in parts if part.code == HANDED_ON)


def list_assigned(fed: Federation, run: Run, round: Round, phase: Phase) -> frozenset[str]:
    """Return the members assigned to a phase, except absent ones."""
    parts = fed.participations.in_phase(run.id, round.number, phase)
    return frozenset(part.site for part in parts if part.verdict is not Verdict.ABSENT)


def list_leader_candidates(fed: Federation, run: Run, round: Round) -> frozenset[str]:
    """Return the members of a global merge that hold a model, or all members if none does."""
    members = list_assigned(fed, run, round, Phase.UNITE)
    newest = {
        part.site: part.sha256
        for phase in (Phase.TRAIN, Phase.MIX)
        for part in fed.participations.in_phase(run.id, round.number, phase)
    }
    able = frozenset(site for site in members if newest[site]) or members
    previous = fed.rounds.find(run.id, round.number - 1)
    if run.plan.aggregator.name != AGREEMENT or previous is None:
        return able
    # The leader clips around its own model, so one that has missed rounds would undo a part of them.
    current = able & list_merged(fed, run, previous)
    return current if len(current) > 1 else able  # a second candidate must be left for a retry


def _list_model_holders(fed: Federation, run: Run, round: Round) -> frozenset[str]:
    """Return the sites that hold a model when the round starts. Empty if all start from the initial model."""
    if 1 < round.number <= select_private_training(run.plan).first_training_round:  # no site has trained yet
        return frozenset()
    holders = fed.gossip.list_holders(run.id, round.number)
    if run.plan.gossip is None or run.plan.gossip.topology != "cyclic" or len(holders) == 1:
        return holders
    # The cyclic topology passes one model around. Without a unique holder, this round's scheduled site starts.
    members = list_assigned(fed, run, round, Phase.TRAIN)
    return frozenset({choose_cyclic_site(holders & members or members, run.plan.seed, round.number)})


def find_cyclic_holder(fed: Federation, run: Run, number: int) -> str | None:
    """Return the only site that holds the model in the cyclic topology, or None. The round needs that site."""
    if run.plan.gossip is None or run.plan.gossip.topology != "cyclic":
        return None
    holders = fed.gossip.list_holders(run.id, number)
    return next(iter(holders)) if len(holders) == 1 else None


def list_merged(fed: Federation, run: Run, round: Round) -> frozenset[str]:
    """Return the sites that adopted the round's globally merged model."""
    parts = fed.participations.in_phase(run.id, round.number, Phase.UNITE)
    return frozenset(part.site for part in parts if part.verdict is Verdict.ACCEPTED)


def describe_unmerged(fed: Federation, run: Run, round: Round) -> str:
    """Describe the sites that missed the global merge. Return "" if none did, or if there was no merge."""
    parts = {phase: fed.participations.in_phase(run.id, round.number, phase) for phase in GOSSIP_PHASES}
    merged = list_merged(fed, run, round)
    if not merged:
        return ""
    trained = {part.site for part in parts[Phase.TRAIN] if part.verdict is Verdict.ACCEPTED}
    reasons = {part.site: part.reason for phase in GOSSIP_PHASES for part in parts[phase] if part.reason}
    others = sorted((trained | fed.gossip.list_holders(run.id, round.number + 1)) - merged)
    entries = [f"{site} ({reasons.get(site, 'not in the last round')})" for site in others]
    return f"{', '.join(entries)} did not adopt the merged model" if entries else ""


def handle_member_report(fed: Federation, site: str, report: Evaluation | Delivery) -> None:
    """Handle a member's report about its model or a delivery.

    Raises:
        StaleRound: The work was not assigned to this site.
    """
    part = fed.participations.find(report.work, site)
    if part is None or fed.runs.find(report.work.run).plan.gossip is None:
        raise StaleRound(f"{site} has no assignment for {report.work}")
    if report.work.phase is not Phase.MIX:
        if fed.collector.record_report(site, report) and isinstance(report, Evaluation):
            name = "model_trained" if report.work.phase is Phase.TRAIN else "model_adopted"
            fed.feed.publish(name, run=report.work.run, round=report.work.round, site=site, metrics=report.metrics)
    elif isinstance(report, Evaluation) and part.verdict is Verdict.ASKED:
        round = fed.rounds.find(report.work.run, report.work.round)
        counts = report.counts
        if round is None or round.state is RoundState.EVALUATED:  # nothing would pool and erase them
            counts = ""
        fed.participations.settle(
            report.work,
            site,
            Verdict.ACCEPTED,
            num_examples=report.num_examples,
            metrics=report.metrics,
            counts=counts,
            privacy_json=report.privacy_json,
            seal=report.seal,  # signed head of the site's merge ledger
            sha256=None if round and report.model_sha256 == round.base_sha256 else report.model_sha256,
        )
        fed.collector.settle(site, report.work, accepted=True)
