"""Stopping criteria of a run: number of rounds, target metric, convergence and privacy budget."""

from __future__ import annotations

from ...plan import Plan
from ...privacy.accounting.run_account import read_account
from ..storage.records import Round, Run
from .convergence import Convergence
from .model_selection import Selection, has_reached_target


def is_last_round(run: Run, round: Round) -> bool:
    """Return whether the run ends after this committed round."""
    if round.number <= run.extended_after:
        return False
    # Parsing the selection takes time with many sites, and most plans need none.
    is_needed = run.selection and (run.plan.has_auto_schedule or run.plan.evaluation.target is not None)
    selection = Selection.from_json(run.selection) if is_needed else Selection()
    ends = has_ended(run.plan, round.number, selection, is_extended=bool(run.extended_after))
    return ends or bool(check_privacy_budget(round))


def has_ended(plan: Plan, number: int, selection: Selection, *, is_extended: bool = False) -> bool:
    """Return whether a run has had all its rounds, has reached its target or has converged."""
    has_converged = plan.has_auto_schedule and not is_extended and selection.convergence.has_ended(plan, number)
    return number >= plan.rounds_to_run or has_converged or (not plan.trial and has_reached_target(plan, selection))


def read_convergence(run: Run) -> Convergence:
    """Return the trend of the run's validation loss, which only the automatic schedule follows."""
    if not run.selection:
        return Convergence()
    return Selection.from_json(run.selection).convergence


def list_attained(run: Run) -> list[float]:
    """Return the values of the plan's metric that count towards a target."""
    attained = Selection.from_json(run.selection).attained if run.selection else None
    return [] if attained is None else [attained]


def check_privacy_budget(round: Round) -> str:
    """Return the reason for stopping if the privacy budget allows no further round, otherwise ""."""
    account = read_account(round.account) if round.account else None
    if account is None or account.rounds_left != 0:
        return ""
    spent = f"ε = {account.epsilon:.4g} of {account.target_epsilon:g} after {round.number} rounds"
    return f"the privacy budget is spent: {spent}"
