"""A dry run's review of the queries before a tabular run, by the checks that a real query meets. No record is read."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace
from datetime import time

from ....client_sdk.policy import Policy
from ....client_sdk.policy.checks import object_to_missing_roster_key
from ....client_sdk.policy.ledger.entries import Use
from ....client_sdk.rounds.budget import PrivacyBudgets
from ....client_sdk.storage.secagg_store import SecAggStore
from ....core.configuration import validate_json
from ....errors import Objection, PolicyRefused
from ....planning.outline import outline_integer_sum
from ....privacy.events import Event
from ....privacy.guarantee import Coverage
from ....privacy.secagg.parameters.descriptor import SessionDescriptor
from ....privacy.secagg.planning.session import choose_masking_parameters
from ....protos.messages import ReviewRequest
from ....protos.objections import STATISTICS_REFUSED
from ..query import Query
from ..sessions import build_query_event, resolve_query_colluders, session_fields
from .analysis_budget import require_query_budget
from .responder import choose_source, require_table_budget


def review_statistics(budgets: PrivacyBudgets, policy: Policy, request: ReviewRequest) -> list[Objection]:
    """Return the objections to the first of a request's queries that the site would refuse."""
    try:
        objections = _check_queries(budgets, policy, request)
    except PolicyRefused as error:
        objections = [Objection("", str(error), code=error.code)]
    return [replace(one, rule=STATISTICS_REFUSED, remedy="nothing", sites_needed=0) for one in objections]


def _check_queries(budgets: PrivacyBudgets, policy: Policy, request: ReviewRequest) -> list[Objection]:
    if budgets.home.pinned_roster_key() is None:
        return [object_to_missing_roster_key("federated analytics")]
    policy = policy.model_copy(update={"hours": None})  # the review of the run reports them
    earlier: list[Event] = []
    if policy.analytics.max_epsilon is not None and budgets.home.sums.exists():
        with closing(SecAggStore.open(budgets.home.sums)) as store:
            earlier += store.spent()
    events: list[Event] = []
    for text in request.queries_json:
        query = validate_json(Query, text, "the query")
        size = min(query.min_sites, request.num_sites)
        choose_source(policy, None, query, size, time())
        require_table_budget(budgets, policy, query, request.id)
        session = _outline_session(query, size)
        limits = policy.for_queries(query.columns, size, noisy=query.noise is not None)
        if objections := limits.list_objections(session, request.num_sites):
            return objections
        events.append(build_query_event(query, session))
        require_query_budget(budgets, policy, query, [*earlier, *events])
    if dataset := policy.analytics.dataset:
        unit: Coverage = "both" if policy.data.find(query.columns).person else "example"
        use = Use(dataset=dataset, purpose="answer", federation=budgets.federation, run=request.id, round=0, events=())
        budgets.require(replace(use, events=tuple(events), unit=unit))
    return []


def _outline_session(query: Query, num_sites: int) -> SessionDescriptor:
    colluders = resolve_query_colluders(query, num_sites, small_sums=True)
    masking = replace(choose_masking_parameters(num_sites, colluders, num_sites), min_survivors=num_sites)
    return outline_integer_sum(num_sites, colluders, masking, session_fields(query))
