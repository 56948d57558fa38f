"""Schema of a federated analytics query, and the size and DP sensitivity of the integers ("counters") it sums."""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Annotated, Any, Literal, Self

from pydantic import (
    Field,
    SerializerFunctionWrapHandler,
    ValidationInfo,
    model_serializer,
    model_validator,
)

from ...columns.dictionary import Column as Column
from ...columns.dictionary import Dictionary, Variable
from ...columns.roles import TIME_UNITS, FollowUp, Roles
from ...core.configuration import Settings
from ...errors import InvalidUpdate
from ...plan import ApprovalReference, Purpose
from ...privacy.events import SkellamSum
from ...privacy.guarantee import DELTA
from ...privacy.mechanisms.discrete import MAX_DEVIATION
from ...privacy.queries.policy import MIN_QUERY_NOISE
from .analyses.encoding import count_counters
from .analyses.method import Category as Category
from .analyses.method import Context, OutcomeMethod, Request
from .analyses.methods.registry import Analysis
from .derived import MAX_DERIVED, check_condition, check_derived, define_columns, list_needed, parse
from .flow_counters import FlowCounters
from .shape import MAX_COUNTERS as MAX_COUNTERS
from .shape import MAX_STEPS, Shape

MAX_QUESTIONS = 1000  # statistics per query
MAX_ANALYSES = 20
MAX_ESTIMATES = 2000  # numbers in a query's result
# This edge marks the profiles that count misfitting cells. It is part of stored queries and their digests.
MISFIT_EDGE = -1e300
MAX_NOISY_STEPS = 1 << 13  # default quantisation steps per half range of a noisy sum or mean; more cost memory


class Count(Settings):
    """Number of records that have a value in a column.

    Attributes:
        kind: Selects this statistic.
        column: Name of the column.
    """

    kind: Literal["count"]
    column: Column


class _Numbers(Settings):
    """Statistic of a numeric column, whose values are clipped and encoded in fixed point.

    Attributes:
        column: Name of the column.
        low: Lower clipping bound.
        high: Upper clipping bound.
        scale: Values are rounded to steps of 1/scale. If omitted, the finest scale that fits is then
            derived from the range, the record limit and the noise. The query's JSON always holds the scale in use.
    """

    column: Column
    low: float
    high: float
    scale: float = Field(default=1.0, gt=0)

    @model_validator(mode="after")
    def _check_range(self) -> _Numbers:
        if not self.low < self.high:
            raise ValueError(f"low {self.low:g} is not below high {self.high:g}")
        if "scale" not in self.model_fields_set:
            return self
        if self.scale * max(abs(self.low), abs(self.high)) > MAX_STEPS:
            raise ValueError(
                f"low or high, multiplied by scale {self.scale:g}, exceeds the limit of 2^50; lower the scale"
            )
        if self.largest < 1:
            raise ValueError(f"the range from low to high is less than one step of 1/{self.scale:g}; raise the scale")
        return self

    @property
    def centre(self) -> int:
        """Centre of the range, in steps. Values are encoded relative to it to minimise the sensitivity."""
        return (self._steps(self.low) + self._steps(self.high)) // 2

    @property
    def largest(self) -> int:
        """Largest distance of a value from the centre, in steps."""
        return max(self.centre - self._steps(self.low), self._steps(self.high) - self.centre)

    def fit_scale(self, max_steps: int) -> Self:
        """Return a copy with at most ``max_steps`` steps on each side of the centre, unless it sets a scale."""
        if "scale" in self.model_fields_set:
            return self
        fitted = self.model_copy()
        fitted.__dict__["scale"] = self._choose_scale(max_steps)  # stays unset, so another query can fit it again
        return fitted

    def _choose_scale(self, max_steps: int) -> float:
        """Return the largest 1, 2 or 5 times a power of ten that fits, so that short decimals are counted exactly."""
        width, magnitude = self.high - self.low, max(abs(self.low), abs(self.high))
        if not 1e-100 <= width <= 1e100 or width < magnitude * 1e-14:
            raise ValueError(
                "the range from low to high is too narrow or too wide; rescale or shift the column's values"
            )
        # Rounding the two ends can add one step.
        limit = min((2 * max(max_steps, 2) - 1) / width, MAX_STEPS / magnitude)
        exponent = math.floor(math.log10(limit))
        scales = (float(f"{digit}e{power}") for power in (exponent, exponent - 1) for digit in (5, 2, 1))
        return next(scale for scale in scales if scale <= limit)

    def _steps(self, value: float) -> int:
        return round(self.scale * value)


class Sum(_Numbers):
    """Sum of a column's clipped values.

    Attributes:
        kind: Selects this statistic.
    """

    kind: Literal["sum"]


class Mean(_Numbers):
    """Mean of a column's clipped values.

    Attributes:
        kind: Selects this statistic.
    """

    kind: Literal["mean"]


class Variance(_Numbers):
    """Population variance of a column's clipped values.

    Attributes:
        kind: Selects this statistic.
    """

    kind: Literal["variance"]


class Histogram(Settings):
    """Histogram of a numeric column. Values outside all bins are counted as "other".

    Attributes:
        kind: Selects this statistic.
        column: Name of the column.
        edges: Strictly increasing bin edges. Each bin includes its lower edge; the last also includes its upper edge.
    """

    kind: Literal["histogram"]
    column: Column
    edges: tuple[float, ...] = Field(min_length=2, max_length=MAX_COUNTERS)

    @model_validator(mode="after")
    def _check_edges(self) -> Histogram:
        if any(one >= other for one, other in pairwise(self.edges)):
            raise ValueError("edges must be strictly increasing")
        return self


class Top(Settings):
    """Most frequent categories of a column.

    Attributes:
        kind: Selects this statistic.
        column: Name of the column.
        categories: The categories to count, without duplicates. Any other value is counted as "other".
        k: Maximum number of categories to report.
    """

    kind: Literal["top"]
    column: Column
    categories: tuple[Category, ...] = Field(min_length=1, max_length=MAX_COUNTERS)
    k: int = Field(default=10, ge=1)

    @model_validator(mode="after")
    def _check_categories(self) -> Top:
        if len(set(self.categories)) != len(self.categories):
            raise ValueError("a category is named twice")
        return self


class Quantile(Settings):
    """Quantiles of a numeric column, estimated from counts in a binary tree of intervals.

    Attributes:
        kind: Selects this statistic.
        column: Name of the column.
        low: Lower clipping bound.
        high: Upper clipping bound.
        at: Quantile levels, such as 0.5 for the median.
        height: Tree height. The resolution is (high - low) / 2^height, using 2^(height + 1) - 1 counters. If omitted,
            it is lowered as needed to meet the sites' ``max_counters``.
    """

    kind: Literal["quantile"]
    column: Column
    low: float
    high: float
    at: tuple[Annotated[float, Field(gt=0, lt=1)], ...] = Field(default=(0.5,), min_length=1, max_length=100)
    height: int = Field(default=10, ge=1, le=16)

    @model_validator(mode="after")
    def _check_range(self) -> Quantile:
        if not self.low < self.high or not math.isfinite(self.high - self.low):
            raise ValueError(f"low {self.low:g} is not below high {self.high:g}")
        return self


class Profile(Settings):
    """Noisy counts of a column of unknown type and range. The query needs ``[noise]``.

    Each cell counts once: as missing, in a numeric bin, or else in a bucket chosen by a hash of its value, whatever its
    case and spacing. The text of a cell is never sent.

    Attributes:
        kind: Selects this statistic.
        column: Name of the column.
        edges: Strictly increasing bin edges. Two more bins take the numbers below and above them. Without edges,
            numbers are hashed like text. If the first edge is -1e300, the bin below it counts the records whose value
            does not fit the dictionary, which otherwise count as missing.
        buckets: Number of hash buckets.
        k: Maximum number of buckets to report, fullest first.
    """

    kind: Literal["profile"]
    column: Column
    edges: tuple[float, ...] = Field(default=(), max_length=MAX_ESTIMATES)
    buckets: int = Field(default=1, ge=1, le=MAX_COUNTERS)
    k: int = Field(default=10, ge=1)

    @property
    def num_fixed(self) -> int:
        """Number of counters before the buckets."""
        return 1 + len(self.edges) + bool(self.edges)

    @property
    def counts_misfits(self) -> bool:
        """Whether the first bin counts the records whose value does not fit the dictionary."""
        return self.edges[:1] == (MISFIT_EDGE,)

    @model_validator(mode="after")
    def _check_edges(self) -> Profile:
        if any(one >= other for one, other in pairwise(self.edges)):
            raise ValueError("edges must be strictly increasing")
        return self


Question = Annotated[
    Count | Sum | Mean | Variance | Histogram | Top | Quantile | Profile,
    Field(discriminator="kind"),
]


class Noise(Settings):
    """Distributed DP noise, which the sites add to their counters.

    Attributes:
        multiplier: Standard deviation of the noise divided by the L2 sensitivity to one person's records.
            Set either this or ``epsilon``.
        epsilon: The per-person ε of all results together, at δ = 1e-6, which each site charges to its budget. It is
            replaced by the smallest multiplier of at least 1 that meets it, and needs Skellam noise.
        kind: Noise distribution.
    """

    multiplier: float = Field(default=MIN_QUERY_NOISE, gt=0)
    epsilon: float | None = Field(default=None, ge=0.01, exclude=True)
    kind: Literal["skellam", "discrete-gaussian"] = "skellam"

    @model_validator(mode="after")
    def _check_size(self) -> Noise:
        if ("multiplier" in self.model_fields_set) == (self.epsilon is not None):
            raise ValueError("set either multiplier or epsilon")
        return self


@dataclass(frozen=True, slots=True)
class Part:
    """One statistic of a query and its slice of the counter vector.

    Attributes:
        question: The statistic.
        start, stop: Half-open range of its counters.
        stretch: Factor applied to its counters. All counters get the same noise, so a statistic with low sensitivity is
            scaled up to keep the noise from swamping it.
    """

    question: Question
    start: int
    stop: int
    stretch: int


class Step(Settings):
    """One masked sum of an analysis.

    Attributes:
        analysis: Index of the analysis in the query.
        number: Index of the sum within that analysis.
        request: The public inputs of the sum.
        flow: Whether the sum also counts the record flow.
    """

    analysis: int = Field(ge=0)
    number: int = Field(ge=0)
    request: Request
    flow: bool = False

    @model_serializer(mode="wrap")
    def _omit_new_defaults(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out ``flow`` unless it is set, which fixes the digests of stored steps."""
        return {key: value for key, value in handler(self).items() if key != "flow" or self.flow}


# The only step of a query with questions: its sum also compares the units that the sites state.
UNITS_STEP = Step(analysis=0, number=0, request=Request(stage="units"), flow=True)


class Query(Settings):
    """Federated analytics query: statistics that are computed together in one secure aggregation.

    Attributes:
        name: Name shown in listings and logs.
        questions: The statistics, one ``[[questions]]`` table each. A single one may be written as ``[question]``.
        analyses: In place of ``questions``, statistical analyses such as regressions, one ``[[analyses]]`` table each.
            A single one may be written as ``[analysis]``.
        step: The sum of an analysis that the sites are asked for. Only the server sets it.
        min_sites: Minimum number of sites in the result. It defaults to all the sites that are asked, and for
            questions to at most five.
        colluders: Number of sites that may collude with the server. Defaults to a fifth of the sites asked. Among
            three sites, a noisy sum always tolerates one, and an exact sum none.
        deadline_seconds: Time that a site has to answer each protocol message before it is dropped.
        withhold_below: Results based on fewer records are suppressed. This hides them from the analyst but not from the
            server, which sees the sum.
        records_per_person: Number of records counted per person, statistic and site. The first ones are used.
        max_records_per_site: Maximum number of records at one site. A site with more does not answer. With noise, it is
            rounded down to a power of ten, and also counts the records that have no value.
        noise: Differential privacy noise. Without it, results are exact, and a site with a privacy budget, as is the
            default, refuses the questions.
        reserve: For a query that prepares other releases, such as training: the noise multiplier of one Gaussian
            release that costs as much as all of them and this query, or 0 if one is exact. A site refuses the query
            unless its dataset's budget covers that release. Only the query is charged.
        sites: The names of the sites to ask; all sites on the roster by default.
        dictionary: The definitions of columns, by name. Each site converts its registered table, and combines each
            person's rows into one record. A value that does not fit counts as missing with noise, and otherwise makes
            the site refuse. See docs/extensions/data-dictionary.md.
        derive: For analyses, new columns by name, such as ``bmi = "weight / (height / 100) ** 2"``. Each is computed
            per person, from the dictionary's columns and the earlier derived ones.
        purpose: What the study is for. It is shown to the sites.
        approval_reference: The study's approval, such as an ethics committee's file number. It is shown to the sites.
    """

    name: str = Field(min_length=1, max_length=100)
    questions: tuple[Question, ...] = Field(default=(), max_length=MAX_QUESTIONS)
    analyses: tuple[Analysis, ...] = Field(default=(), max_length=MAX_ANALYSES)
    step: Step | None = None
    min_sites: int = Field(default=5, ge=3)
    colluders: int | None = Field(default=None, ge=0)
    deadline_seconds: float = Field(default=60.0, gt=0, le=86_400)
    withhold_below: int = Field(default=5, ge=0)
    records_per_person: int = Field(default=1, ge=1, le=1000)
    max_records_per_site: int = Field(default=1_000_000, ge=1)
    noise: Noise | None = None
    reserve: Annotated[float, Field(ge=0, le=1e6)] | None = None
    sites: tuple[str, ...] | None = None
    dictionary: Dictionary | None = None
    derive: Annotated[dict[Column, str], Field(max_length=MAX_DERIVED)] | None = None
    # These two keys travel with the submitter's signature, and are not part of the digest.
    purpose: Purpose = Field(default="", exclude=True)
    approval_reference: ApprovalReference = Field(default="", exclude=True)

    @model_serializer(mode="wrap")
    def _omit_new_defaults(self, handler: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out these keys unless they are set, which fixes the digests of stored queries."""
        unset = {key for key in ("reserve", "sites", "dictionary", "derive", "step") if getattr(self, key) is None}
        unset.add("questions" if self.analyses else "analyses")
        return {key: value for key, value in handler(self).items() if key not in unset}

    @model_validator(mode="before")
    @classmethod
    def _accept_single_tables(cls, values: Any) -> Any:
        for single, plural in (("question", "questions"), ("analysis", "analyses")):
            if not isinstance(values, dict) or single not in values:
                continue
            if plural in values:
                raise ValueError(f"use either [{single}] or [[{plural}]] in a query, not both")
            others, given = {name: value for name, value in values.items() if name != single}, values[single]
            values = others | {plural: given if isinstance(given, list) else (given,)}
        return values

    @model_validator(mode="after")
    def _derive_functions(self, info: ValidationInfo) -> Query:
        """Derive a column such as "log(age)". In a stored or received query, this name may be a table's column."""
        if not info.context:
            return self
        derive = dict(self.derive or {})
        defined = {*(self.dictionary or ()), *derive}
        for name in (name for analysis in self.analyses for name in analysis.list_columns() if name not in defined):
            call = re.fullmatch(r"(?:abs|exp|floor|log|sqrt)\((\w+).*\)", name)
            if call and call[1] in defined:
                derive[name] = name
        if len(derive) > MAX_DERIVED:
            raise ValueError(f"the query derives {len(derive)} columns, at most {MAX_DERIVED} are allowed: split it")
        self.__dict__["derive"] = derive or None
        return self

    @model_validator(mode="after")
    def _check_expressions(self) -> Query:
        if self.derive and not self.analyses:
            raise ValueError("[derive] is for [[analyses]]: remove it, or use a summary")
        variables = define_columns(self.derive or {}, self.dictionary or {})
        check_derived(self.derive or {}, variables)
        for analysis in self.analyses:
            if analysis.where is not None:
                check_condition(analysis.where, variables)
        return self

    def _check_outcome(self, analysis: OutcomeMethod, context: Context) -> None:
        analysis.find_event_value(context)
        time = analysis.find_time_column(context)
        if time is not None and {time, analysis.outcome_column} & {*(self.derive or ())}:
            raise ValueError(
                f"{time!r} and {analysis.outcome_column!r} are combined from a person's rows, so a query cannot derive "
                "them: set the unit or merge categories in [dictionary], or ask the sites to derive them"
            )

    @model_validator(mode="after")
    def _check_analyses(self) -> Query:
        if bool(self.questions) == bool(self.analyses):
            raise ValueError("a query needs either [[questions]] or [[analyses]]")
        if self.analyses and (self.records_per_person > 1 or self.reserve is not None):
            raise ValueError("an analysis uses one record per person: remove records_per_person and reserve")
        context = self.context
        for analysis in self.analyses:
            _check_undefined_columns(analysis.list_columns(), define_columns(self.derive or {}, self.dictionary or {}))
            analysis.check(context)
            if isinstance(analysis, OutcomeMethod):
                self._check_outcome(analysis, context)
            if self.noise and analysis.compute_sensitivity(context) is None:
                raise ValueError(f"the {analysis.describe()} is always exact: move it to a query without [noise]")
        if self.has_units_step:
            return self
        if (step := self.step) is not None and (
            step.analysis >= len(self.analyses) or step.number >= self.analyses[step.analysis].count_steps(context)
        ):
            raise ValueError("the step is not part of the query's analyses")
        return self

    @model_validator(mode="after")
    def _resolve_epsilon(self) -> Query:
        if self.noise is None or self.noise.epsilon is None:
            return self
        if self.noise.kind != "skellam":
            raise ValueError("noise.epsilon is for Skellam noise: set noise.multiplier instead")
        self.__dict__["noise"] = Noise(multiplier=self._find_multiplier(self.noise.epsilon))
        return self

    def _find_multiplier(self, target: float) -> float:
        """Return, within 0.1%, the smallest allowed multiplier at which all results together meet a target ε."""
        from ...privacy.accounting.renyi import epsilon  # slow to import

        def meets(multiplier: float) -> bool:
            noisy = self.model_copy(update={"noise": Noise(multiplier=multiplier)})
            shapes = filter(None, (analysis.compute_sensitivity(noisy.context) for analysis in self.analyses))
            sizes = [(one.l2, one.l1) for one in shapes] or [(noisy.l2_sensitivity, noisy.l1_sensitivity)]
            events = [
                SkellamSum(l2_sensitivity=l2, l1_sensitivity=l1, variance=(multiplier * l2) ** 2) for l2, l1 in sizes
            ]
            return epsilon(events, DELTA) <= target * (1 - 1e-6)  # a margin for rounding

        low, high = MIN_QUERY_NOISE, 1e5
        if not meets(high):
            raise ValueError(f"no noise is enough for noise.epsilon = {target:g}; raise it")
        while high > 1.001 * low:
            middle = math.sqrt(low * high)
            low, high = (low, middle) if meets(middle) else (middle, high)
        return math.ceil(high * 1000) / 1000

    @model_validator(mode="after")
    def _check_limits(self) -> Query:
        if self.analyses and self.step is None:
            return self
        self._fit_scales()
        if self.dictionary and self.records_per_person > 1:
            raise ValueError("a dictionary combines each person's rows into one record: remove records_per_person")
        if self.noise is None and any(isinstance(question, Profile) for question in self.questions):
            raise ValueError("an exact profile could reveal single records: add [noise] with a multiplier of 1 or more")
        if (num := self.shape.num_counters) > MAX_COUNTERS:
            raise ValueError(
                f"the query needs {num} counters (values to aggregate), at most {MAX_COUNTERS} are allowed; use "
                "fewer bins or a smaller "
                "quantile height, or split the query"
            )
        if (num := sum(map(count_estimates, self.questions))) > MAX_ESTIMATES:
            raise ValueError(f"the result has {num} numbers, at most {MAX_ESTIMATES} are allowed; use fewer bins")
        if self.most_per_site > MAX_STEPS:
            max_records = MAX_STEPS // self.shape.largest
            raise ValueError(
                f"a site's sum could overflow: {self.max_records_per_site} records with scaled values of up to "
                f"{self.shape.largest} exceed 2^50; lower the scale, or lower max_records_per_site to {max_records}"
            )
        return self

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Copy the query and choose the default scales again, since they depend on the noise."""
        copy = super().model_copy(update=update, deep=deep)
        copy._fit_scales()
        return copy

    def _fit_scales(self) -> None:
        """Choose the default scales, from the query alone, so that the counters fit and the noise can be sampled."""
        if self.analyses:
            return
        largest = linear = MAX_STEPS // self.max_records_per_site
        if self.noise:
            # With stretching, a record adds at most `largest` to each counter that it touches.
            norm = self.records_per_person * math.sqrt(sum(map(_count_touched, self.questions)))
            deviation = MAX_DEVIATION * math.sqrt(2)  # at least two sites add noise that counts
            largest = int(min(largest, deviation / (self.noise.multiplier * norm) * (1 - 1e-9)))
            linear = min(largest, MAX_NOISY_STEPS)
        self.__dict__["questions"] = tuple(
            one.fit_scale(math.isqrt(largest) if isinstance(one, Variance) else linear)
            if isinstance(one, _Numbers)
            else one
            for one in self.questions
        )

    @property
    def parts(self) -> tuple[Part, ...]:
        """Statistics with their slices of the counter vector, in order."""
        shapes = [compute_shape(question) for question in self.questions]
        largest, stop, parts = max(shape.largest for shape in shapes), 0, []
        for question, shape in zip(self.questions, shapes, strict=True):
            start, stop = stop, stop + shape.num_counters
            parts.append(Part(question, start, stop, largest // shape.largest if self.noise else 1))
        return tuple(parts)

    @property
    def shape(self) -> Shape:
        """Size of the whole counter vector, and its sensitivity to a record that enters every statistic."""
        if self.analyses:
            return self._compute_step_shape()
        if self.has_units_step:
            return self.flow_counters.extend_shape()
        return self._compute_questions_shape()

    @property
    def has_units_step(self) -> bool:
        """Whether the flags of the sites' units follow the counters of the questions."""
        return bool(self.questions) and self.step == UNITS_STEP

    def _compute_questions_shape(self) -> Shape:
        parts = [(compute_shape(part.question), part.stretch) for part in self.parts]
        return Shape(
            num_counters=sum(shape.num_counters for shape, _ in parts),
            largest=max(shape.largest * stretch for shape, stretch in parts),
            l1=sum(shape.l1 * stretch for shape, stretch in parts),
            l2=math.hypot(*(shape.l2 * stretch for shape, stretch in parts)),
        )

    def _compute_step_shape(self) -> Shape:
        counters = self.flow_counters
        if self.step is not None and self.step.flow:
            return counters.extend_shape()
        return counters.shape

    @property
    def flow_counters(self) -> FlowCounters:
        """The counters that ``Step.flow`` adds to the step's own."""
        if self.step is None:
            raise ValueError("only a step of an analysis has counters")
        index, context = self.step.analysis, self.context
        if self.questions:
            return FlowCounters(
                shape=self._compute_questions_shape(),
                noise_multiplier=context.noise_multiplier * self.records_per_person,
                numbers=(),
                unitless=self.list_unitless(),
                earlier=(),
                only_units=True,
            )
        analysis = self.analyses[index]
        shape = Shape(count_counters(*analysis.count_values(self.step.request, context)), MAX_STEPS, math.inf, math.inf)
        if self.noise:
            shape = analysis.compute_sensitivity(context) or shape
        unitless = [name for later in range(index, len(self.analyses)) for name in self.list_unitless(later)]
        return FlowCounters(
            shape=shape,
            noise_multiplier=context.noise_multiplier,
            numbers=tuple(name for name in self.list_inputs(index) if context.variables[name].type == "number"),
            unitless=tuple(dict.fromkeys(unitless)),
            earlier=self.list_earlier_subgroups(index),
        )

    @property
    def context(self) -> Context:
        """The settings that the analyses share."""
        numbers = dict.fromkeys(self.columns, Variable(type="number"))
        return Context(
            variables=numbers | define_columns(self.derive or {}, self.dictionary or {}),
            withhold_below=self.withhold_below,
            noise_multiplier=self.noise.multiplier if self.noise else 0.0,
        )

    @property
    def columns(self) -> tuple[str, ...]:
        """Columns that a site's table must have: those in use, and those that the dictionary requires."""
        named = [question.column for question in self.questions]
        named += [column for index in range(len(self.analyses)) for column in self.list_inputs(index)]
        named += [name for name, variable in (self.dictionary or {}).items() if not variable.optional]
        return tuple(name for name in dict.fromkeys(named) if name not in (self.derive or ()))

    @property
    def has_expressions(self) -> bool:
        """Whether the query has a subgroup or a derived column."""
        return bool(self.derive) or any(analysis.where is not None for analysis in self.analyses)

    def list_inputs(self, index: int) -> tuple[str, ...]:
        """Return the columns of a site's table that an analysis reads."""
        return tuple(name for name in self._list_needed(index) if name not in (self.derive or ()))

    def list_derived(self, index: int) -> dict[str, str]:
        """Return the expression of each derived column that an analysis needs."""
        needed = self._list_needed(index)
        return {name: text for name, text in (self.derive or {}).items() if name in needed}

    def _list_needed(self, index: int) -> list[str]:
        analysis = self.analyses[index]
        names = list(analysis.list_columns())
        if analysis.where is not None:
            names += parse(analysis.where).columns
        return list_needed(names, self.derive or {})

    def list_unitless(self, index: int = 0) -> tuple[str, ...]:
        """Return the numeric inputs of an analysis, or of all questions, that have no unit in the dictionary."""
        defined = {name for name, one in (self.dictionary or {}).items() if one.unit or one.type != "number"}
        names = [one.column for one in self.questions if not isinstance(one, Count | Top | Profile)]
        if self.analyses:
            names += self.list_inputs(index)
        return tuple(name for name in dict.fromkeys(names) if name not in defined)

    def list_earlier_subgroups(self, index: int) -> tuple[int, ...]:
        """Return the earlier analyses whose exact results, subtracted from this subgroup's, could reveal people."""
        where = self.analyses[index].where
        if where is None or self.noise is not None:
            return ()
        return tuple(other for other in range(index) if self.analyses[other].where not in (None, where))

    def find_follow_up(self, index: int) -> FollowUp | None:
        """Return the time and the event of an analysis, if it has them."""
        analysis, context = self.analyses[index], self.context
        if not isinstance(analysis, OutcomeMethod):
            return None
        time = analysis.find_time_column(context)
        if time is None:
            return None
        return FollowUp(time, analysis.outcome_column, analysis.find_event_value(context))

    def list_roles(self) -> Roles:
        """Return the columns of a site's table that are outcomes, or from which one is derived."""
        derive, follow_ups = self.derive or {}, []
        exposures = [getattr(analysis, "exposure", None) for analysis in self.analyses]
        named: list[str] = []
        for index, analysis in enumerate(self.analyses):
            follow_up = self.find_follow_up(index)
            if follow_up is not None:
                follow_ups.append(follow_up)
            elif isinstance(analysis, OutcomeMethod):
                named += filter(None, (analysis.outcome_column, exposures[index]))
        outcomes = tuple(name for name in list_needed(named, derive) if name not in derive)
        units = {name: variable.unit for name, variable in (self.dictionary or {}).items()}
        times = tuple(name for name in outcomes if units.get(name) in TIME_UNITS and name in exposures)
        return Roles(outcomes=outcomes, follow_ups=tuple(dict.fromkeys(follow_ups)), times=times)

    def describe_analysis(self, index: int) -> str:
        """Return the name of an analysis, with its subgroup and its derived columns."""
        analysis = self.analyses[index]
        parts = [analysis.describe()]
        if analysis.where is not None:
            parts.append(f"where {analysis.where}")
        parts += [f"with {name} = {text}" for name, text in self.list_derived(index).items() if name != text]
        return ", ".join(parts)

    def require_size(self, num_records: int) -> None:
        """Raise ``InvalidUpdate`` if a site has more records than the query allows."""
        limit = self.max_records_per_site
        if self.noise:  # a free choice would let the server find the exact number by bisection
            limit = 10 ** (len(str(limit)) - 1)
        if num_records > limit:
            raise InvalidUpdate(
                f"query {self.name!r} allows at most {limit} records per site; this site has more",
                hint="raise max_records_per_site in the query",
            )

    @property
    def most_per_site(self) -> int:
        """Largest possible magnitude of one site's counter."""
        if self.analyses and self.noise is None:
            return MAX_STEPS
        if self.step is not None and self.step.flow:
            return max(self.shape.largest * self.max_records_per_site, self.flow_counters.flag_weight)
        return self.shape.largest * self.max_records_per_site

    @property
    def l1_sensitivity(self) -> float:
        """L1 sensitivity Δ₁ of the sum to one person's records at one site."""
        return self.records_per_person * self.shape.l1

    @property
    def l2_sensitivity(self) -> float:
        """L2 sensitivity Δ₂ of the sum to one person's records at one site."""
        return self.records_per_person * self.shape.l2

    @property
    def digest(self) -> bytes:
        """SHA-256 of "fl-sa/v1/query" and the query's JSON with all defaults, so equal queries have equal digests."""
        return hashlib.sha256(b"fl-sa/v1/query" + self.model_dump_json().encode()).digest()


def _check_undefined_columns(columns: Iterable[str], dictionary: Mapping[str, Variable]) -> None:
    """Raise ``ValueError`` for a column that is another spelling of a defined one, or a formula of defined ones."""

    def fold(name: str) -> str:
        return re.sub(r"[\s_-]", "", name.casefold())

    defined = {fold(name): name for name in dictionary}
    for column in columns:
        if column in dictionary:
            continue
        if fold(column) in defined:
            raise ValueError(f"the dictionary spells the column {column!r} as {defined[fold(column)]!r}: use one name")
        if all(fold(part) in defined for part in re.split(r"[*+]", column)):
            raise ValueError(
                f'{column!r} is a formula: list each column by itself, and an interaction as in ["a", "b", "a:b"]'
            )


def compute_shape(question: Question) -> Shape:
    """Return the number of counters of a statistic and their sensitivity to one record."""
    match question:
        case Count():
            return Shape(1, 1, 1.0, 1.0)
        case Variance():
            return _uniform_shape(3, question.largest**2)
        case Sum() | Mean():
            return _uniform_shape(2, question.largest)
        case Histogram():
            return Shape(len(question.edges), 1, 1.0, 1.0)
        case Top():
            return Shape(len(question.categories) + 1, 1, 1.0, 1.0)
        case Profile():
            return Shape(question.num_fixed + question.buckets, 1, 1.0, 1.0)
        case Quantile():
            levels = question.height + 1
            return Shape(2**levels - 1, 1, float(levels), math.sqrt(levels))


def _count_touched(question: Question) -> int:
    """Return how many counters one record adds to."""
    if isinstance(question, Quantile):
        return question.height + 1
    return compute_shape(question).num_counters if isinstance(question, _Numbers) else 1


def count_estimates(question: Question) -> int:
    """Return how many numbers a statistic adds to the result."""
    match question:
        case Profile():
            return question.num_fixed + min(question.k, question.buckets)
        case Histogram():
            return len(question.edges)
        case Top():
            return min(question.k, len(question.categories))
        case Quantile():
            return len(question.at)
        case _:
            return 1


def _uniform_shape(num_counters: int, largest: int) -> Shape:
    """Return the shape of counters that all have the sensitivity ``largest``."""
    return Shape(num_counters, largest, float(num_counters * largest), math.sqrt(num_counters) * largest)
