"""What the server tells the members of a gossip round of each other, and what it makes of what they say."""

from __future__ import annotations

from typing import Final

from ...aggregators.gossip.topology import choose_cyclic_site
from ...errors import StaleRound
from ...protos.messages import Delivery, Evaluation, Peers, Phase, Work
from ..federation import Federation
from ..storage.records import HANDED_ON, Round, Run, Verdict

GOSSIP_PHASES: Final = (Phase.TRAIN, Phase.MIX, Phase.UNITE)  # of a round, in this order


def build_peers(fed: Federation, run: Run, round: Round, phase: Phase) -> Peers | None:
    """With whom the members of a round exchange models; None in a run without gossip."""
    if run.plan.gossip is None:
        return None
    due = run.plan.evaluation.due(round.number, run.plan.rounds)
    if phase is Phase.UNITE:
        cards = fed.gossip.list_peer_records(list_assigned(fed, run, round, phase))
        by_rule = run.plan.aggregator if run.plan.gossip.topology == "leader" else None
        return Peers(
            run.plan.gossip, round.attempt, cards, list_leader_candidates(fed, run, round), due, aggregator=by_rule
        )
    members = [part.site for part in fed.participations.in_phase(run.id, round.number, Phase.TRAIN)]
    mixes = phase is Phase.MIX
    # The last models are made one, where that can be, and the one is measured.
    evaluates = mixes and due and not (run.plan.gossip.unites and round.number >= run.plan.rounds)
    return Peers(
        run.plan.gossip,
        round.attempt,
        fed.gossip.list_peer_records(members),
        _ready(fed, run, round).intersection(members),
        evaluates=evaluates,
        delivered=fed.gossip.list_deliveries(run.id, round.number) if mixes else frozenset(),
        left=list_departed(fed, Work(run.id, round.number, phase)) if mixes else frozenset(),
    )


def list_departed(fed: Federation, work: Work) -> frozenset[str]:
    """The members that have gone in a round, and have handed on all they had."""
    parts = fed.participations.in_phase(work.run, work.round, work.phase)
    return frozenset(part.site for part in parts if part.code == HANDED_ON)


def list_assigned(fed: Federation, run: Run, round: Round, phase: Phase) -> frozenset[str]:
    """The members of a round who are asked in a phase."""
    parts = fed.participations.in_phase(run.id, round.number, phase)
    return frozenset(part.site for part in parts if part.verdict is not Verdict.ABSENT)


def list_leader_candidates(fed: Federation, run: Run, round: Round) -> frozenset[str]:
    """Of those who are asked to make their models one, who may lead: whoever has a model."""
    members = list_assigned(fed, run, round, Phase.UNITE)
    newest = {
        part.site: part.sha256
        for phase in (Phase.TRAIN, Phase.MIX)
        for part in fed.participations.in_phase(run.id, round.number, phase)
    }
    return frozenset(site for site in members if newest[site]) or members


def _ready(fed: Federation, run: Run, round: Round) -> frozenset[str]:
    """Who has a model when a round begins; nobody where all take the initial one."""
    holders = fed.gossip.list_holders(run.id, round.number)
    if run.plan.gossip is None or run.plan.gossip.topology != "cyclic" or len(holders) == 1:
        return holders
    # One model goes round. Where nobody has it yet, or all have the same, it begins with whose turn it is.
    members = list_assigned(fed, run, round, Phase.TRAIN)
    return frozenset({choose_cyclic_site(holders & members or members, run.plan.seed, round.number)})


def find_model_holder(fed: Federation, run: Run, number: int) -> str | None:
    """The site without which a round has no model: under topology "cyclic" the one that has it."""
    if run.plan.gossip is None or run.plan.gossip.topology != "cyclic":
        return None
    holders = fed.gossip.list_holders(run.id, number)
    return next(iter(holders)) if len(holders) == 1 else None


def list_merged(fed: Federation, run: Run, round: Round) -> frozenset[str]:
    """The sites that have the one model made of all in a round; nobody before there is one."""
    parts = fed.participations.in_phase(run.id, round.number, Phase.UNITE)
    return frozenset(part.site for part in parts if part.verdict is Verdict.ACCEPTED)


def describe_unmerged(fed: Federation, run: Run, round: Round) -> str:
    """Which sites have not got the model that a round has made of all, and why; "" if all have, or each has its own."""
    parts = {phase: fed.participations.in_phase(run.id, round.number, phase) for phase in GOSSIP_PHASES}
    having = list_merged(fed, run, round)
    if not having:
        return ""
    trained = {part.site for part in parts[Phase.TRAIN] if part.verdict is Verdict.ACCEPTED}
    why = {part.site: part.reason for phase in GOSSIP_PHASES for part in parts[phase] if part.reason}
    others = sorted((trained | fed.gossip.list_holders(run.id, round.number + 1)) - having)
    told = [f"{site} ({why.get(site, 'not in the last round')})" for site in others]
    return f"{', '.join(told)} ended with another model than the rest" if told else ""


def handle_member_report(fed: Federation, site: str, said: Evaluation | Delivery) -> None:
    """Let what a member says of its model, or of one that has reached it, have its effect.

    Raises:
        StaleRound: the site was not asked for that work.
    """
    part = fed.participations.find(said.work, site)
    if part is None or fed.runs.find(said.work.run).plan.gossip is None:
        raise StaleRound(f"{site} was not asked for {said.work}")
    if said.work.phase is not Phase.MIX:
        if fed.collector.record_report(site, said) and isinstance(said, Evaluation):
            name = "model_trained" if said.work.phase is Phase.TRAIN else "model_adopted"
            fed.feed.publish(name, run=said.work.run, round=said.work.round, site=site, metrics=said.metrics)
    elif isinstance(said, Evaluation) and part.verdict is Verdict.ASKED:
        round = fed.rounds.find(said.work.run, said.work.round)
        fed.participations.settle(
            said.work,
            site,
            Verdict.ACCEPTED,
            num_examples=said.num_examples,
            metrics=said.metrics,
            seal=said.seal,
            sha256=None if round and said.model_sha256 == round.base_sha256 else said.model_sha256,
        )
        fed.collector.settle(site, said.work, accepted=True)
