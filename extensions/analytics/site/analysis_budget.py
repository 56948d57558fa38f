"""Account for analysis queries: check the cost of noisy ones in advance, and record exact ones outside the budget."""

from __future__ import annotations

from collections.abc import Sequence

from ....client_sdk.policy import Policy
from ....client_sdk.policy.ledger.entries import Use
from ....client_sdk.policy.ledger.recovery import list_recovered_answers
from ....client_sdk.rounds.budget import PrivacyBudgets
from ....client_sdk.studies.description import list_query_events
from ....privacy.events import Event, NoiselessRelease
from ..query import Query

QUERY_DATASET = "analytics"  # in the ledger, for queries that only ``analytics.max_epsilon`` limits


def require_query_budget(budgets: PrivacyBudgets, policy: Policy, query: Query, events: Sequence[Event]) -> None:
    """Check ``analytics.max_epsilon`` against the ``events`` of stored and new answers, and those recovered."""
    if policy.analytics.max_epsilon is not None:
        recovered = list_recovered_answers(budgets.ledger.chain.entries(), budgets.federation)
        policy.analytics.require_budget(query, [*recovered, *events])


def require_analysis_budget(
    budgets: PrivacyBudgets, policy: Policy, query: Query, run: str, spent: Sequence[Event]
) -> None:
    """Check that all analyses of a noisy query fit the budgets together, so that none is answered in vain.

    Args:
        spent: The events of the site's earlier answers.

    Raises:
        BudgetExhausted: they do not fit.
    """
    if query.noise is not None:
        events = list_query_events(query)
        require_query_budget(budgets, policy, query, [*spent, *events])
        for use in _list_uses(budgets, policy, query, run, events):
            budgets.require(use)


def record_exact_analyses(budgets: PrivacyBudgets, policy: Policy, query: Query, run: str) -> None:
    """Record in the ledger, once per query and method, that exact results leave. Call this before each step is masked.

    Raises:
        SiteVeto: the policy no longer allows the query.
    """
    policy.for_columns(query.columns).analytics.require(query)  # no budget checks this use
    for use in _list_uses(budgets, policy, query, run, (NoiselessRelease(),)):
        budgets.charge(use)


def _list_uses(budgets: PrivacyBudgets, policy: Policy, query: Query, run: str, events: tuple[Event, ...]) -> list[Use]:
    method = query.analyses[query.step.analysis].method if query.step and query.noise is None else ""
    return [
        Use(
            dataset=dataset,
            purpose="answer",
            federation=budgets.federation,
            run=run,
            round=1,
            events=events,
            unit="example" if policy.data.find(query.columns).person is None else "both",
            exact_method=method,
        )
        for dataset in dict.fromkeys(filter(None, (policy.data.dataset, policy.analytics.dataset)))
    ]
