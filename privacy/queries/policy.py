"""Site policy for federated analytics queries: the checks of a query, and of the sizes behind an analysis."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Literal, get_args

from ...core import extensions
from ...errors import SiteVeto

MIN_QUERY_NOISE = 1.0  # otherwise negligible noise would bypass the sites' limits on exact queries
Kind = Literal["count", "sum", "mean", "variance", "histogram", "top", "quantile", "profile"]
KINDS: tuple[Kind, ...] = get_args(Kind)

NoisyMethod = Literal["summary", "crosstab", "kaplan-meier"]
# With "expressions", the other exact methods may use a query's subgroups and derived columns.
MethodName = Literal[NoisyMethod, "linear", "logistic", "poisson", "cox", "boosted-trees", "expressions"]
NOISY_METHODS: tuple[NoisyMethod, ...] = get_args(NoisyMethod)
PERMISSIONS: tuple[MethodName, ...] = get_args(MethodName)
METHODS = tuple(name for name in PERMISSIONS if name != "expressions")

# The server parses this refusal to learn the site's limit.
_COUNTER_LIMIT = re.compile(r"without noise there are \d+ counters of .*, this site expects at most (\d{1,9})$")


@dataclass(frozen=True, slots=True, kw_only=True)
class QueryPolicy:
    """Conditions under which a site answers a query.

    Attributes:
        columns: Columns that may be queried, or None for all. By default no column is allowed.
        kinds: Allowed kinds of statistic, and methods of analyses with noise.
        exact_methods: Allowed methods of analyses without noise.
        min_sites: Minimum number of sites in a result.
        min_noise_multiplier: Minimum noise multiplier. 0 allows exact results.
        max_counters: Maximum summed integers per statistic without noise, since fine histograms expose individuals.
        max_records_per_person: Maximum number of records counted per person.
    """

    columns: frozenset[str] | None = frozenset()
    kinds: frozenset[str] = frozenset(KINDS)
    exact_methods: frozenset[str] = frozenset()
    min_sites: int = 5
    min_noise_multiplier: float = 0.0
    max_counters: int = 64
    max_records_per_person: int = 1

    def require(self, query: extensions.analytics.Query) -> None:
        """Raise ``SiteVeto`` for the first condition that the query violates."""
        z = query.noise.multiplier if query.noise else 0.0
        for holds, reason, hint in (
            *map(self._check_column, query.columns),
            *(
                condition
                for question in _list_statistics(query)
                for condition in self._check_statistic(question, z > 0)
            ),
            self._check_methods(query),
            self._check_expressions(query),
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

    def _check_methods(self, query: extensions.analytics.Query) -> tuple[bool, str, str]:
        """Check the step's analysis, or all of them. The reason has the fix, because the analyst gets no hint."""
        allowed = self.exact_methods
        if query.noise:
            allowed = self.kinds
        asked = query.analyses
        if query.step is not None:
            asked = asked[query.step.analysis : query.step.analysis + 1]
        is_allowed = all(one.method in allowed for one in asked)
        # Naming all of the query's denied methods lets one command allow them.
        denied = list(dict.fromkeys(one.method for one in query.analyses if one.method not in allowed))
        names = ", ".join(denied)
        if query.noise:
            return is_allowed, f"this site does not allow {names}: it can add that to analytics.kinds", ""
        fix = f"its administrator can run 'foedus site data allow-exact {' '.join(denied)}'"
        if {*denied} <= self.kinds:
            fix += ", or the query can add [noise]"
        return is_allowed, f"this site does not allow exact analyses by {names}, which no ε covers: {fix}", ""

    def _check_expressions(self, query: extensions.analytics.Query) -> tuple[bool, str, str]:
        return (
            not query.has_expressions or query.noise is not None or "expressions" in self.exact_methods,
            "this site does not allow subgroups or derived columns in exact analyses, since they can single out a "
            "person: its administrator can run 'foedus site data allow-exact expressions'",
            "",
        )

    def _check_statistic(
        self, question: extensions.analytics.Question, noisy: bool
    ) -> tuple[tuple[bool, str, str], ...]:
        num_counters = extensions.analytics.compute_shape(question).num_counters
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


def _list_statistics(query: extensions.analytics.Query) -> list[extensions.analytics.Question]:
    """Return a query's statistics, without the counts of misfitting cells that accompany them."""
    asked = [one for one in query.questions if one != extensions.analytics.make_misfit_count(one.column)]
    if query.dictionary and asked:
        return asked
    return list(query.questions)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExposureLimits:
    """Limits on the sizes behind a site's exact sums. ``require_people`` has the only limit with noise.

    Attributes:
        min_records: Minimum number of records that an analysis uses.
        min_cell_size: Minimum number of records in a group that is not empty.
        max_parameter_ratio: Maximum number of a model's parameters per record, or None.
    """

    min_records: int = 0
    min_cell_size: int = 0
    max_parameter_ratio: float | None = None

    def applies_to_steps(self, query: extensions.analytics.Query) -> bool:
        """Return whether each step must be measured, because its request can change the groups and the model."""
        return query.noise is None and (self.min_cell_size > 1 or self.max_parameter_ratio is not None)

    def require(self, query: extensions.analytics.Query, index: int, exposure: extensions.analytics.Exposure) -> None:
        """Raise ``SiteVeto`` if the query's exact analysis ``index`` is outside the limits. It reveals no count."""
        cells, ratio = exposure.cells, self.max_parameter_ratio
        if query.noise is not None:
            return  # a refusal is exact, so it would reveal what the noise hides
        if self.min_cell_size > 1 and extensions.analytics.list_formulas(
            query.list_derived(index), query.dictionary or {}
        ):
            raise SiteVeto(
                f"for analysis {index + 1}, this site's min_cell_size rules out derived columns but a plain log or "
                "sqrt, since a formula can single out a person: ask the sites to register the column with --derive"
            )
        if not exposure.has_members:
            return  # the site adds only zeros
        if exposure.num_records < self.min_records:
            problem = f"fewer usable records than its min_records {self.min_records}"
            fix = "leave out the columns that it rarely records"
            if query.analyses[index].where is not None:
                fix = "widen the subgroup"
            problem += f": {fix}, or ask it to lower analytics.min_records"
        elif ((cells > 0) & (cells < self.min_cell_size)).any():
            problem = f"a group with fewer records than its min_cell_size {self.min_cell_size}"
            problem += ": use coarser groups, and no medians or trees"
        elif ratio is not None and exposure.num_parameters > ratio * exposure.num_records:
            problem = f"more parameters per record than its max_parameter_ratio {ratio:g}: use a smaller model"
        else:
            return
        raise SiteVeto(f"for analysis {index + 1} ({query.analyses[index].method}), this site has {problem}")


def require_people(query: extensions.analytics.Query, num_people: int, min_records: int) -> None:
    """Apply ``min_records`` to a noisy query, by a number that nothing in the query can change.

    Raises:
        SiteVeto: the site has too few people.
    """
    if query.noise is not None and num_people < min_records:
        raise SiteVeto(f"query {query.name!r}: this site has fewer records than its min_records {min_records}")


def fit_quantiles(query: extensions.analytics.Query, refusals: Iterable[str]) -> extensions.analytics.Query:
    """Lower the quantile trees that set no ``height`` to the smallest ``max_counters`` that the refusals name."""
    limits = [int(found[1]) for reason in refusals if (found := _COUNTER_LIMIT.search(reason))]
    height = (min(limits, default=0) + 1).bit_length() - 2
    questions = tuple(
        one.model_copy(update={"height": height})
        if isinstance(one, extensions.analytics.Quantile)
        and "height" not in one.model_fields_set
        and 1 <= height < one.height
        else one
        for one in query.questions
    )
    return query.model_copy(update={"questions": questions})
