"""A study in the words that the site's administrator reads: what leaves the site, who learns what, and its ε."""

from __future__ import annotations

import math

from ...core.parameters import DICTIONARY, TOTAL_EPSILON
from ...core.protections import Access
from ...errors import ConfigError
from ...plan import Plan
from ...planning.assignments import count_examples_per_weight
from ...planning.check.disclosure import describe_disclosure
from ...planning.outline import NOMINAL_LAYOUT, count_sites_needed, outline_round
from ...planning.tabular import TASK_NAME
from ...planning.tabular.statistics import build_event
from ...privacy.accounting.accountant import compute_privacy_loss
from ...privacy.accounting.calibration import find_noise_multiplier
from ...privacy.accounting.renyi import epsilon
from ...privacy.analytics.flow import describe_flow
from ...privacy.analytics.query import Profile, Query, Question
from ...privacy.events import Event, Gaussian, SkellamSum
from ..ledger.settings import DatasetSettings
from .outgoing import LABELS, When, format_items, select_items
from .terms import Terms

ROUNDING = 1.01  # a session's noise is rounded to its integer grid
GROWTH_MARGIN = 1.05  # subsampled steps do not compose exactly like Gaussian releases


def list_columns(terms: Terms) -> tuple[str, ...]:
    """Return the columns that a study reads; none if its task's code chooses them."""
    if terms.tabular is not None:
        return terms.tabular.tabular.target, *terms.tabular.tabular.features
    if terms.query is not None:
        return terms.query.columns
    if terms.plan is None or terms.plan.task != TASK_NAME:
        return ()
    target, features = (terms.plan.training.parameters.get(name) for name in ("target", "features"))
    return tuple(map(str, (target, *features))) if isinstance(features, list) else ()


def list_outputs(terms: Terms, delta: float, metrics: str = "") -> list[str]:
    """Describe what leaves the site for a study. ``metrics`` are those that it sends, if not the plan's.

    Each result has a line. The smaller items share one line per status.
    """
    details, items = list_details(terms, delta), select_items(list_properties(terms, metrics))
    results = [f"{LABELS[one.status]}: {one.text}{detail}" for one in items for detail in details.get(one.detail, ())]
    return results + format_items(one for one in items if not one.detail)


def list_properties(terms: Terms, metrics: str = "") -> set[When]:
    """Return the properties of a study that decide what leaves the site."""
    plan, found = terms.plan, set[When]()
    if terms.tabular is not None or (terms.query is not None and terms.query.noise):
        found.add(When.NOISY_QUERY)
    elif terms.query is not None:
        found.add(When.EXACT_QUERY)
        if terms.query.has_expressions:
            found.add(When.EXACT_SUBGROUP)
    if _list_definitions(terms):
        found.add(When.NOISY_DICTIONARY if _is_noisy(terms) else When.EXACT_DICTIONARY)
    if plan is None:
        return found
    found.add(When.DP_SGD if plan.example_privacy else When.NO_DP_SGD)
    if plan.evaluation.every and metrics != "none":
        is_noisy = plan.evaluation.privacy is not None or metrics == "private"
        found.add(When.NOISY_METRICS if is_noisy else When.EXACT_METRICS)
    if found & {When.DP_SGD, When.NOISY_METRICS}:
        found.add(When.ACCOUNTED)
    if not plan.trains:
        return found
    if plan.is_tuned:
        found.add(When.TUNED)
    route = _find_route(plan)
    found |= {route, When.SIZE_SENT if route in (When.PLAIN, When.GOSSIP, When.SPLIT) else When.SIZE_KEPT}
    if plan.example_privacy is None:
        found.add(When.DISTRIBUTED_DP if route is When.MASKED and plan.secure.noise != "none" else When.NO_NOISE)
    if plan.shares_noise or count_examples_per_weight(plan):
        found.add(When.WEIGHTED)
    return found


def list_details(terms: Terms, delta: float) -> dict[str, list[str]]:
    """Return a study's particulars by ``Item.detail``. Each continues the item's text on a line of its own."""
    plan, query = terms.plan, terms.query
    details = {"dictionary": _list_definitions(terms)}
    if terms.tabular is not None:
        details["query"] = [" of each column's values"]
    elif query is not None and query.analyses:
        details["query"] = [f": {describe_analysis(query, index, delta)}" for index in range(len(query.analyses))]
    elif query is not None:
        details["query"] = [": " + ", ".join(map(_name_statistic, query.questions))]
    if plan is None:
        return details
    algorithm = f", by {plan.algorithm.name}" if plan.algorithm else ""
    rounds = "1 round" if plan.rounds == 1 else f"each of {plan.rounds} rounds"
    details["training"] = [f"{algorithm}, in {rounds}"]
    masked = ", masked" if plan.evaluation.is_pooled else ""
    details["evaluation"] = [masked + (", once" if plan.num_evaluations == 1 else f", {plan.num_evaluations} times")]
    if plan.split is not None:
        details["split"] = [f": {plan.split.describe_disclosure()}"]
    return details


def _name_statistic(question: Question) -> str:
    if isinstance(question, Profile) and question.counts_misfits:
        return f"misfitting values of {question.column}"
    return f"{question.kind} of {question.column}"


def _describe_units(query: Query) -> str:
    names = query.list_unitless()
    if not names:
        return ""
    return f"; how many sites state which unit for {', '.join(names)}"


def _is_noisy(terms: Terms) -> bool:
    """Return whether a study is private enough that no cell makes the site refuse its dictionary."""
    if terms.tabular is not None:
        return terms.tabular.privacy is not None
    if terms.query is not None:
        return terms.query.noise is not None and terms.query.reserve != 0
    return terms.plan is not None and terms.plan.example_privacy is not None


def _list_definitions(terms: Terms) -> list[str]:
    dictionary = terms.tabular.used_dictionary if terms.tabular else terms.query.dictionary if terms.query else None
    if not dictionary and terms.plan is not None and DICTIONARY in terms.plan.training.parameters:
        return [", in a data dictionary that the plan does not show"]
    return [f": {name}, {one.describe()}" for name, one in (dictionary or {}).items()]


def _find_route(plan: Plan) -> When:
    if plan.split is not None:
        return When.SPLIT
    if plan.gossip is not None:
        return When.GOSSIP
    if not plan.mode.hides_updates:
        return When.PLAIN
    if plan.mode.hides_model:
        return When.ENCRYPTED
    return When.MASKED if Access.MASKED_SUM in plan.mode.provides else When.SHARED


def describe_analysis(query: Query, index: int, delta: float) -> str:
    """Describe one of a query's analyses, its columns, its ε at ``delta``, and the sums that leave the site for it."""
    analysis, context = query.analyses[index], query.context
    num_steps, noise = analysis.count_steps(context), "noisy" if query.noise else "exact"
    sums = f"1 masked, {noise} sum" if num_steps == 1 else f"up to {num_steps} masked, {noise} sums"
    columns = ", ".join(query.list_inputs(index))
    cost = ""
    if query.noise:
        cost = f"; alone ε = {ROUNDING * epsilon([list_query_events(query)[index]], delta):.3g}"
    disclosure = f"{analysis.describe_disclosure(context)} {describe_flow(has_noise=query.noise is not None)}"
    if query.noise is None and (analysis.where or query.list_derived(index)):
        disclosure += " A subgroup or a derived column can single out a person or a site."
    return f"{query.describe_analysis(index)} ({sums} of {columns}{cost}): {disclosure}"


def describe_learning(terms: Terms, num_sites: int) -> dict[str, str]:
    """Return what each party can learn, by party, if ``num_sites`` sites take part."""
    if (plan := terms.plan) is None:
        if terms.query is None:
            return {}
        noise = "noisy" if terms.query.noise else "exact"
        learns = {"server": f"{noise} sums over {terms.query.min_sites} or more sites"}
        if terms.query.questions:
            learns["server"] += _describe_units(terms.query)
        if terms.query.analyses and terms.query.noise is None:
            learns["server, at worst"] = "single records, by subtracting two results or by crafting its requests"
        return learns
    try:
        learns = describe_disclosure(outline_round(plan, max(num_sites, count_sites_needed(plan)), NOMINAL_LAYOUT))
    except ConfigError as error:
        return {"unknown": f"the plan does not run with default policies: {error}"}
    if plan.protection == "masks":
        fewest = plan.secure.min_sites
        learns["server, at worst"] = f"a sum of only {fewest} updates; a site that approves studies refuses fewer"
    server = next(party for party in learns if party.startswith("server"))
    if plan.evaluation.every:
        learns[server] += "; " + ("the pooled metrics" if plan.evaluation.is_pooled else "every site's metrics")
    if terms.tabular is not None:
        learns[server] += "; noisy statistics of the columns over all sites"
    return learns


def estimate_epsilon(terms: Terms, limits: DatasetSettings, *, with_exact_metrics: bool = True) -> float | None:
    """Return the most ε that a study asks for, without reading any data.

    It is infinite if something leaves without noise. It is None if it depends on the number of records or of sites, or
    if the plan states it at a larger δ than the dataset's.

    Args:
        with_exact_metrics: If False, leave out metrics for which the plan has no privacy settings.
    """
    if terms.tabular is not None:
        total = terms.tabular.privacy
        return math.inf if total is None else _convert(total.target_epsilon, total.delta, limits)
    if terms.query is not None:
        return estimate_query_epsilon(terms.query, limits.delta)
    if (plan := terms.plan) is None:
        return None
    training, evaluation = plan.example_privacy, plan.evaluation.privacy if plan.evaluation.every else None
    if plan.evaluation.every and evaluation is None and with_exact_metrics and limits.metrics == "charged":
        return math.inf
    if not plan.trains:
        return math.inf if evaluation is None else _convert(evaluation.target_epsilon, evaluation.delta, limits)
    if training is None:
        return math.inf if plan.secure.noise == "none" else None
    if isinstance(stated := plan.training.parameters.get(TOTAL_EPSILON), float) and stated > 0:
        return _convert(stated, training.delta, limits)
    parts = [_convert(one.target_epsilon, one.delta, limits) for one in (training, evaluation) if one is not None]
    known = [part for part in parts if part is not None]
    if len(known) < len(parts):
        return None
    return max(known) if limits.split == "disjoint" else sum(known)  # only the data can show that the sets are disjoint


def list_costs(
    plan: Plan, limits: DatasetSettings, metrics: str, metrics_epsilon: float | None, growth: float
) -> list[str]:
    """Say what a run costs the records that it trains on, and those that it evaluates on. See ``scale_epsilon``."""

    def describe(target: float | None, delta: float) -> str:
        if target is None:
            return "an ε that depends on the number of records or sites"
        return f"ε = {scale_epsilon(target, growth, delta):.3g} at δ = {delta:g}"

    costs, training, evaluation = [], plan.example_privacy, plan.evaluation.privacy
    if plan.trains and training is not None:
        costs.append(f"training records: {describe(training.target_epsilon, training.delta)}")
    elif plan.trains:
        noise = "no differential privacy" if plan.secure.noise == "none" else describe(None, 0)
        costs.append(f"training records: {noise}")
    if not plan.evaluation.every or metrics == "none":
        return costs
    if evaluation is not None:
        costs.append(f"held-out records: {describe(evaluation.target_epsilon, evaluation.delta)}")
    elif metrics_epsilon is not None:
        noised = "this site adds noise to the metrics, because the dataset has a budget"
        costs.append(f"held-out records: {describe(metrics_epsilon, limits.delta)}; {noised}")
    else:
        costs.append("held-out records: no differential privacy, because the metrics have no noise")
    if len(costs) > 1 and training is not None and metrics == "private" and limits.split != "disjoint":
        costs[-1] += ". A record that may be in both sets bears both costs"
    return costs


def scale_epsilon(target: float | None, growth: float, delta: float) -> float | None:
    """Estimate the ε of ``growth`` times as many releases as were calibrated to a target, as for Gaussian ones."""
    if target is None or growth == 1 or not 0 < target < math.inf:
        return target
    multiplier = find_noise_multiplier(target, delta, 1.0, 1) / math.sqrt(growth)
    return GROWTH_MARGIN * compute_privacy_loss([Gaussian(noise_multiplier=multiplier)], delta).epsilon


def estimate_query_epsilon(query: Query, delta: float, num_answers: int = 1) -> float:
    """Return an upper estimate of the ε of answering a query, with all its analyses."""
    return math.inf if query.noise is None else ROUNDING * epsilon(list_query_events(query) * num_answers, delta)


def list_query_events(query: Query) -> tuple[Event, ...]:
    """Return the events of a query with noise, up to rounding: one per analysis, or one for all its statistics."""
    if not query.analyses:
        return (build_event(query),)
    context = query.context
    shapes = filter(None, (analysis.compute_sensitivity(context) for analysis in query.analyses))
    return tuple(
        SkellamSum(l2_sensitivity=one.l2, l1_sensitivity=one.l1, variance=(context.noise_multiplier * one.l2) ** 2)
        for one in shapes
    )


def _convert(target: float | None, delta: float, limits: DatasetSettings) -> float | None:
    return target if delta <= limits.delta else None
