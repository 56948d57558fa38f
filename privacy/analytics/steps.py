"""Turn a query's analyses into a series of steps, each of which is a query for one secure sum."""

from __future__ import annotations

from collections.abc import Generator
from itertools import count

from ...errors import AnalysisFailed
from .analyses.encoding import decode_sums, encode_sums
from .analyses.method import Exposure, Records, Sums
from .analyses.results import Result
from .answer import Integers
from .query import Query, Step


def run_analyses(query: Query) -> Generator[Query, Sums, tuple[Result, ...]]:
    """Yield the query at each step, receive that step's ``decode_step``, and return one result per analysis.

    An analysis that fails has a result with a ``problem``, and the others continue.
    """
    results = []
    for index, analysis in enumerate(query.analyses):
        fit = analysis.fit(query.context)
        try:
            request = next(fit)
            for number in count():
                step = Step(analysis=index, number=number, request=request)
                request = fit.send((yield query.model_copy(update={"step": step})))
        except StopIteration as finished:
            results.append(finished.value)
        except AnalysisFailed as error:
            title, problem = analysis.title or analysis.describe(), "; ".join(filter(None, (str(error), error.hint)))
            results.append(Result(method=analysis.model_dump()["method"], title=title, problem=problem))
    return tuple(results)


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


def _get_step(query: Query) -> Step:
    if query.step is None:
        raise ValueError("the query has no step")
    return query.step
