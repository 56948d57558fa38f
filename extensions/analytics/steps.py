"""Turn a query's analyses into a series of steps, each of which is a query for one masked sum."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from dataclasses import replace
from itertools import count

import numpy as np

from ...errors import AnalysisFailed, TooFewSites
from ...privacy.accounting.renyi import epsilon
from ...privacy.events import Event
from ...privacy.guarantee import DELTA
from ...privacy.secagg.parameters.colluders import MIN_HONEST
from ...protos.bounds import MAX_QUERY_BYTES
from .analyses.encoding import decode_sums, encode_sums
from .analyses.method import Exposure, Records, Sums
from .analyses.results import Result, Results
from .answer import Integers
from .flow_checks import add_flow, check_flow, check_units
from .flow_counters import Key
from .query import UNITS_STEP, Query, Step
from .selection import count_flow, measure_request, select_records
from .shape import MAX_COUNTERS
from .submission import warn_of_undefined


def fit_to_sites(query: Query, num_sites: int) -> Query:
    """Set ``min_sites`` if the query does not: analyses need all ``num_sites`` sites, and questions at most five.

    Raises:
        TooFewSites: There are too few sites for secure aggregation.
    """
    if num_sites < MIN_HONEST:
        raise TooFewSites(f"the query asks {num_sites} sites, but secure aggregation needs at least {MIN_HONEST}")
    if "min_sites" in query.model_fields_set:
        return query
    return query.model_copy(update={"min_sites": num_sites if query.analyses else min(num_sites, query.min_sites)})


def run_analyses(query: Query) -> Generator[Query, Sums, tuple[Result, ...]]:
    """Yield the query at each step, receive that step's ``decode_step``, and return one result per analysis.

    An analysis that fails has a result with a ``problem``, and the others continue. Throw ``AnalysisFailed`` into the
    generator if a step has no sum.
    """
    results = []
    latest_flow: dict[Key, int] = {}
    for index, analysis in enumerate(query.analyses):
        try:
            result = yield from _run_analysis(query, index, latest_flow)
        except AnalysisFailed as error:
            title, problem = analysis.title or analysis.describe(), "; ".join(filter(None, (str(error), error.hint)))
            result = Result(method=analysis.model_dump()["method"], title=title, problem=problem)
        results.append(_describe_expressions(query, index, result))
    return tuple(results)


def _run_analysis(query: Query, index: int, latest_flow: dict[Key, int]) -> Generator[Query, Sums, Result]:
    if latest_flow:  # before this analysis is charged
        check_units(query, index, latest_flow)
    fit = query.analyses[index].fit(query.context)
    first = sums = yield _move_to(query, Step(analysis=index, number=0, request=next(fit), flow=True))
    if first.flow:
        latest_flow.update(first.flow)
        check_flow(query, index, first.flow)
    try:
        for number in count(1):
            sums = yield _move_to(query, Step(analysis=index, number=number, request=fit.send(sums)))
    except StopIteration as finished:
        result: Result = finished.value
    if first.flow:
        return add_flow(query, index, result, first)
    return result


def _describe_expressions(query: Query, index: int, result: Result) -> Result:
    where, title, description = query.analyses[index].where, result.title, result.description
    if where is not None:
        title += f", where {where}"
        description += f" The analysis was restricted to people with {where}."
    for name, text in query.list_derived(index).items():
        if name != text:
            description += f" The column {name} was computed as {text}."
    return result.model_copy(update={"title": title, "description": description.strip()})


def add_units_step(query: Query) -> Query:
    """Make a query with questions compare the sites' units, if it needs that and has room for the flags."""
    if not query.list_unitless():
        return query
    try:
        return _move_to(query, UNITS_STEP)
    except AnalysisFailed:
        return query


def build_results(
    query: Query,
    results: Sequence[Result],
    sites: Iterable[str],
    events: Sequence[Event],
    warnings: Iterable[str] = (),
) -> Results:
    """Combine the analyses' results. ``events`` has the privacy event of each sum, and is ignored without noise."""
    return Results(
        name=query.name,
        results=tuple(results),
        sites=tuple(sites),
        warnings=(*warnings, *warn_of_undefined(query)),
        epsilon=epsilon(events, DELTA) if query.noise else None,
        delta=DELTA if query.noise else None,
    )


def encode_step(query: Query, records: Records, seed: bytes | None = None) -> Integers:
    """Return a site's counters for the query's step. See ``encode_sums`` for the ``seed``."""
    step = _get_step(query)
    selected = select_records(query, step.analysis, records).records
    counters_K = encode_sums(query.analyses[step.analysis].compute_sums(step.request, selected, query.context), seed)
    if step.flow:
        return np.append(counters_K, query.flow_counters.encode(count_flow(query, step.analysis, records)))
    return counters_K


def measure_step(query: Query, records: Records) -> Exposure:
    """Return the sizes behind a site's counters for the query's step."""
    step = _get_step(query)
    return measure_request(query, step.analysis, step.request, records)


def decode_step(query: Query, counters_K: Integers, deviation: float = 0.0) -> Sums:
    """Decode the sum of all sites' counters. ``deviation`` is the noise's σ per counter."""
    step = _get_step(query)
    num_counts, _ = query.analyses[step.analysis].count_values(step.request, query.context)
    if not step.flow:
        return decode_sums(counters_K, num_counts, deviation)
    flow = query.flow_counters
    own_K, flow_K = np.split(counters_K, [flow.shape.num_counters])
    sums = decode_sums(own_K, num_counts, deviation)
    return replace(sums, flow=flow.decode(flow_K), flow_deviation=deviation / flow.person_weight)


def _move_to(query: Query, step: Step) -> Query:
    query = query.model_copy(update={"step": step})
    if query.shape.num_counters > MAX_COUNTERS or len(query.model_dump_json().encode()) > MAX_QUERY_BYTES:
        raise AnalysisFailed(
            "a step of the analysis is too large for a message", hint="use fewer columns or a smaller model"
        )
    return query


def _get_step(query: Query) -> Step:
    if query.step is None:
        raise ValueError("the query has no step")
    return query.step
