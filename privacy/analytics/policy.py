"""Site policy for federated analytics queries, checked before any record is read."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass

from ...errors import SiteVeto
from .query import KINDS, Quantile, Query, Question, compute_shape

MIN_QUERY_NOISE = 1.0  # otherwise negligible noise would bypass the limits on exact queries
# The server parses this refusal, also from older sites, so its wording must not change.
_COUNTER_LIMIT = re.compile(r"without noise there are \d+ counters of .*, this site expects at most (\d{1,9})$")


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryPolicy:
    """Conditions under which a site answers a query.

    Attributes:
        columns: Columns that may be queried, or None for all. By default no column is allowed.
        kinds: Allowed kinds of statistic.
        min_sites: Minimum number of sites in a result.
        min_noise_multiplier: Minimum noise multiplier. 0 allows exact results.
        max_counters: Maximum summed integers per statistic without noise, since fine histograms expose individuals.
        max_records_per_person: Maximum number of records counted per person.
    """

    columns: frozenset[str] | None = frozenset()
    kinds: frozenset[str] = frozenset(KINDS)
    min_sites: int = 5
    min_noise_multiplier: float = 0.0
    max_counters: int = 64
    max_records_per_person: int = 1

    def require(self, query: Query) -> None:
        """Raise ``SiteVeto`` for the first condition that the query violates."""
        z = query.noise.multiplier if query.noise else 0.0
        for holds, reason, hint in (
            *map(self._check_column, query.columns),
            *(condition for question in query.questions for condition in self._check_statistic(question, z > 0)),
            (
                query.min_sites >= self.min_sites,
                f"min_sites is {query.min_sites}, this site expects at least {self.min_sites}",
                "raise min_sites",
            ),
            (
                z >= self.min_noise_multiplier,
                f"the noise multiplier is {z:g}, this site expects at least {self.min_noise_multiplier:g}",
                "raise noise.multiplier",
            ),
            (
                query.noise is None or z >= MIN_QUERY_NOISE,
                f"the noise multiplier {z:g} is too small, this site expects at least {MIN_QUERY_NOISE:g}, or none",
                "raise noise.multiplier, or remove [noise] for an exact result",
            ),
            (
                query.records_per_person <= self.max_records_per_person,
                f"records_per_person is {query.records_per_person}, this site expects at most "
                f"{self.max_records_per_person}",
                "lower records_per_person",
            ),
        ):
            if not holds:
                raise SiteVeto(f"query {query.name!r}: {reason}", hint=hint)

    def _check_column(self, column: str) -> tuple[bool, str, str]:
        return (
            self.columns is None or column in self.columns,
            f"this site does not allow queries on the column {column!r}",
            "ask the site to allow the column",
        )

    def _check_statistic(self, question: Question, noisy: bool) -> tuple[tuple[bool, str, str], ...]:
        num_counters = compute_shape(question).num_counters
        return (
            (
                question.kind in self.kinds,
                f"this site does not allow statistics of kind {question.kind!r}",
                f"ask for one of {', '.join(sorted(self.kinds))}",
            ),
            (
                noisy or num_counters <= self.max_counters,
                f"without noise there are {num_counters} counters of {question.column!r}, this site expects at most "
                f"{self.max_counters}",
                "use fewer bins or a smaller quantile height, or add [noise]",
            ),
        )


def fit_quantiles(query: Query, refusals: Iterable[str]) -> Query:
    """Lower the quantile trees that set no ``height`` to the smallest ``max_counters`` that the refusals name."""
    limits = [int(found[1]) for reason in refusals if (found := _COUNTER_LIMIT.search(reason))]
    height = (min(limits, default=0) + 1).bit_length() - 2
    questions = tuple(
        one.model_copy(update={"height": height})
        if isinstance(one, Quantile) and "height" not in one.model_fields_set and 1 <= height < one.height
        else one
        for one in query.questions
    )
    return query.model_copy(update={"questions": questions})
