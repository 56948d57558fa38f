"""When a run is over: its rounds are done, its target is reached, or its privacy budget is spent."""

from __future__ import annotations

from ...privacy.accounting.run_account import read_account
from ..storage.records import Round, Run


def is_last_round(run: Run, round: Round) -> bool:
    """Whether no other round follows one that has a model."""
    evaluation = run.plan.evaluation
    # The best model may be that of an earlier round; in a run of gossip there is none to be recorded.
    known = (run.best_value, round.evaluation_metrics.get(evaluation.metric))
    reached = any(value is not None and evaluation.reached(value) for value in known)
    return round.number >= run.plan.rounds or reached or bool(check_privacy_budget(round))


def check_privacy_budget(round: Round) -> str:
    """That no further round fits into the run's privacy budget; "" if one does, or there is none."""
    account = read_account(round.account) if round.account else None
    if account is None or account.rounds_left != 0:
        return ""
    spent = f"ε = {account.epsilon:.4g} of {account.target_epsilon:g} after {round.number} rounds"
    return f"the privacy budget is spent: {spent}"
