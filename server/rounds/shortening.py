"""The early end of training once a required site has spent its budget, because it paid twice for a round.

The remaining rounds keep the model, so that the sites still make the final evaluation that they have saved ε for.
"""

from __future__ import annotations

from ...algorithms.private_training.selection import select_private_training
from ...core.notice import Notice
from ...errors import BudgetExhausted
from ...protos.messages import Outcome, Phase, Release, Work
from ..federation import Federation
from ..notices import record_notice
from ..storage.records import Round, RoundState, Run
from .objections import is_permanent
from .protection import get_protection
from .site_states import list_required

MAX_SHARE = 0.1  # of the rounds, so that a site cannot end a study by claiming that its budget is spent
MIN_ROUNDS = 2  # rounds differ in cost, so one repeat can take the budget of two
KEEPS_MODEL = "the round keeps the previous model"


def list_exhausted(fed: Federation, run: Run, round: Round) -> list[str]:
    """Return the required sites that cannot afford a round, if it is one of the last."""
    plan = run.plan
    if plan.example_privacy is None or plan.gossip is not None or run.extended_after:
        return []
    if plan.rounds - round.number + 1 > max(MIN_ROUNDS, MAX_SHARE * plan.rounds):
        return []
    if round.number <= select_private_training(plan).first_training_round:
        return []
    parts = fed.participations.in_phase(run.id, round.number, Phase.TRAIN)
    refusing = {part.site for part in parts if part.code == BudgetExhausted.__name__ and is_permanent(part)}
    return sorted(refusing & list_required(fed, run))


def keep_model(fed: Federation, run: Run, failed: Round) -> Round | None:
    """End a round whose attempt has failed for a spent budget, or return None. Nothing has been aggregated."""
    sites = ", ".join(list_exhausted(fed, run, failed))
    if not sites:
        return None
    text = f"Training was shortened, because the privacy budget of {sites} does not cover all rounds."
    record_notice(
        fed, run.id, Notice("run_shortened", f"{text} The last model is evaluated as planned."), failed.number
    )
    state = RoundState.EVALUATED
    if run.plan.evaluation.due(failed.number, run.plan.rounds):
        state = RoundState.COMMITTED
    round = fed.rounds.abort_unmasked(
        run.id,
        failed.number,
        code=BudgetExhausted.__name__,
        reason=KEEPS_MODEL,
        summed=(),
        blamed=(),
        marked=(),
        memory=fed.config.reputation.memory,
        state=state,
    )
    for site in round.available:
        fed.sessions.send(site, Release(Work(run.id, round.number, Phase.TRAIN), Outcome.CANCELLED, KEEPS_MODEL))
    get_protection(fed, round.protection).forget(run, round.number)
    fed.inbox.forget_round(run.id, round.number)
    return round
