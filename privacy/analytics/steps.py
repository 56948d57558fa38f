"""Turn a query's analyses into a series of steps, each of which is a query for one masked sum."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from itertools import count

from ...errors import AnalysisFailed, TooFewSites
from ...protos.bounds import MAX_QUERY_BYTES
from ..accounting.renyi import epsilon
from ..events import Event
from ..secagg.parameters.colluders import MIN_HONEST
from .analyses.encoding import decode_sums, encode_sums
from .analyses.method import Exposure, Records, Sums
from .analyses.results import Result, Results
from .answer import Integers
from .query import DELTA, Query, Step
from .shape import MAX_COUNTERS


def fit_to_sites(query: Query, num_sites: int) -> Query:
    """Make a query's analyses need all ``num_sites`` sites that are asked, unless it sets ``min_sites``.

    Raises:
        TooFewSites: There are too few sites for secure aggregation.
    """
    if num_sites < MIN_HONEST:
        raise TooFewSites(f"the query asks {num_sites} sites, but an analysis needs at least {MIN_HONEST}")
    return query if "min_sites" in query.model_fields_set else query.model_copy(update={"min_sites": num_sites})


def run_analyses(query: Query) -> Generator[Query, Sums, tuple[Result, ...]]:
    """Yield the query at each step, receive that step's ``decode_step``, and return one result per analysis.

    An analysis that fails has a result with a ``problem``, and the others continue. Throw ``AnalysisFailed`` into the
    generator if a step has no sum.
    """
    results = []
    for index, analysis in enumerate(query.analyses):
        fit = analysis.fit(query.context)
        try:
            request = next(fit)
            for number in count():
                step = Step(analysis=index, number=number, request=request)
                request = fit.send((yield _require_size(query.model_copy(update={"step": step}))))
        except StopIteration as finished:
            results.append(finished.value)
        except AnalysisFailed as error:
            title, problem = analysis.title or analysis.describe(), "; ".join(filter(None, (str(error), error.hint)))
            results.append(Result(method=analysis.model_dump()["method"], title=title, problem=problem))
    return tuple(results)


def build_results(
    query: Query,
    results: Sequence[Result],
    sites: Iterable[str],
    events: Sequence[Event],
    warnings: Iterable[str] = (),
) -> Results:
    """Combine the analyses' results. ``events`` has the privacy event of each sum, and is ignored without noise."""
    warnings = list(warnings)
    if undefined := [column for column in query.columns if column not in (query.dictionary or ())]:
        warnings.append(
            f"the dictionary does not define {', '.join(map(repr, undefined))}, so nothing checks that all sites use "
            "the same units and codes; add each to [dictionary]"
        )
    return Results(
        name=query.name,
        results=tuple(results),
        sites=tuple(sites),
        warnings=tuple(warnings),
        epsilon=epsilon(events, DELTA) if query.noise else None,
        delta=DELTA if query.noise else None,
    )


def encode_step(query: Query, records: Records, seed: bytes | None = None) -> Integers:
    """Return a site's counters for the query's step. See ``encode_sums`` for the ``seed``."""
    step = _get_step(query)
    return encode_sums(query.analyses[step.analysis].compute_sums(step.request, records, query.context), seed)


def measure_step(query: Query, records: Records) -> Exposure:
    """Return the sizes behind a site's counters for the query's step."""
    step = _get_step(query)
    return query.analyses[step.analysis].measure_exposure(step.request, records, query.context)


def decode_step(query: Query, counters_K: Integers, deviation: float = 0.0) -> Sums:
    """Decode the sum of all sites' counters. ``deviation`` is the noise's σ per counter."""
    step = _get_step(query)
    num_counts, _ = query.analyses[step.analysis].count_values(step.request, query.context)
    return decode_sums(counters_K, num_counts, deviation)


def _require_size(query: Query) -> Query:
    if query.shape.num_counters > MAX_COUNTERS or len(query.model_dump_json().encode()) > MAX_QUERY_BYTES:
        raise AnalysisFailed(
            "a step of the analysis is too large for a message", hint="use fewer columns or a smaller model"
        )
    return query


def _get_step(query: Query) -> Step:
    if query.step is None:
        raise ValueError("the query has no step")
    return query.step
