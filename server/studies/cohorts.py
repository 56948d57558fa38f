"""Notice to the sites that an exact query has other sites than earlier ones.

A site checks the results that it took part in by itself. Only the server can tell a late site of the others.
"""

from __future__ import annotations

from dataclasses import dataclass

from ...core import extensions
from ...privacy.secagg.parameters.colluders import MIN_HONEST
from ..federation import Federation
from ..storage.queries import QueryState
from ..storage.records import Verdict

RECENT_QUERIES = 200


@dataclass(frozen=True, slots=True)
class CohortChange:
    """How a query's sites differ from those of recent exact results.

    Attributes:
        is_new: Whether there are such results, and none has these sites.
        added: The sites whose sums the difference from a result on the same columns can reveal.
    """

    is_new: bool = False
    added: frozenset[str] = frozenset()


def compare_cohorts(fed: Federation, query: extensions.analytics.Query, sites: frozenset[str]) -> CohortChange:
    """Compare the sites that a query will ask with those of the recent exact results."""
    if query.noise is not None:
        return CohortChange()
    columns, cohorts, related = set(query.columns), set(), set()
    for earlier in fed.queries.recent(RECENT_QUERIES):
        if earlier.state is not QueryState.ANSWERED or earlier.query.noise is not None:
            continue
        cohort = frozenset(one.site for one in fed.queries.asked(earlier.id) if one.verdict is Verdict.ACCEPTED)
        cohorts.add(cohort)
        if columns.intersection(earlier.query.columns):
            related.add(cohort)
    if not cohorts or sites in related:
        return CohortChange()
    added = frozenset(site for cohort in related if len(sites ^ cohort) < MIN_HONEST for site in sites - cohort)
    return CohortChange(sites not in cohorts, added)
