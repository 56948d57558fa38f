"""The shared part of the regression methods: settings, complete cases, the first sum and Newton's method.

The stage "totals" counts the records and sums each term. Each "newton" stage then sums the log-likelihood and its
derivatives at the requested coefficients. A method may end with a "diagnostics" stage at the fitted coefficients.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar, NamedTuple

import numpy as np
from pydantic import Field

from .....columns.dictionary import Column
from .....errors import AnalysisFailed
from ..method import Context, Exposure, Floats, OutcomeMethod, Records, Request, Sums
from ..results import Cell, Figure, Result, Table
from . import newton
from .design import (
    MAX_TERMS,
    NUM_TERM_COUNTS,
    Mask,
    TermTotals,
    build_matrix,
    choose_design,
    count_cells,
    count_requested_terms,
    count_terms,
    list_terms,
    split_predictor,
    total_terms,
)
from .newton import Point
from .sample import (
    Sample,
    check_events,
    describe_missing,
    find_limits,
    find_sparse_levels,
    warn_about_sample,
    warn_about_terms,
)
from .site_intercepts import profile_intercept
from .tables import tabulate_fit

SHARED_DISCLOSURE = (
    "The server learns, summed over the sites, how often each column is missing and each term is 0 or 1, the events at "
    "each level, the terms' means, how many sites have outliers or no complete record, the log-likelihood and its "
    "derivatives at coefficients of its choice (extreme ones can single out a record)"
)
UNADJUSTED = "Differences between sites can confound these estimates, unless the model adjusts for the site."
ADJUSTED = "Each site has its own intercept. Tests and R² compare the model with these intercepts alone."

Columns = Mapping[str, Floats]


class Rule(NamedTuple):
    """A kind of invalid value, and how to correct it."""

    problem: str
    hint: str = "correct the data; a range in the dictionary shows which sites have such values"


class Regression(OutcomeMethod):
    """Base class of the regression methods.

    Attributes:
        predictors: The columns of the model. "age:sex" adds the interaction of two predictors, and "age:age" a square.
        reference: The reference level of categorical columns, such as ``{ sex = "female" }``. The default is the first
            category that has at least ``withhold_below`` records. For an outcome with two categories, it is the one
            that is not the event.
        adjust_for_site: Whether each site has its own intercept, which stays at the site. Cox regression is always
            stratified by site.
    """

    predictors: tuple[Column, ...] = Field(min_length=1, max_length=MAX_TERMS)
    reference: dict[Column, Column] = Field(default_factory=dict, max_length=MAX_TERMS)
    adjust_for_site: bool = False

    _label: ClassVar[str]
    _is_stratified: ClassVar[bool] = False  # a model that is stratified by site has no intercept
    _has_events: ClassVar[bool] = True
    _is_binomial: ClassVar[bool] = False  # whether records without the event are as necessary as those with it
    _num_outcome_totals: ClassVar[int] = 0
    _num_outcome_inputs: ClassVar[int] = 0
    _divergence: ClassVar[str] = "separation"

    @abstractmethod
    def _list_outcome_columns(self) -> tuple[str, ...]:
        """Return the columns that are not predictors, with the outcome or the event first."""

    @abstractmethod
    def _compute_derivatives(self, matrix_PN: Floats, columns: Columns, request: Request) -> Floats:
        """Return a site's ``pack_point`` at the request's coefficients."""

    def _list_rules(self) -> tuple[Rule, ...]:
        """Return each kind of invalid value."""
        return ()

    def _find_invalid(self, columns: Columns) -> tuple[Mask, ...]:  # noqa: ARG002
        """Return the records that have each kind of invalid value."""
        return ()

    def _select_rows(self, columns: Columns, is_complete: Mask) -> np.ndarray:  # noqa: ARG002
        """Return the indices of the records to use, in the order that the method needs."""
        return np.flatnonzero(is_complete)

    def _total_outcome(self, columns: Columns) -> Sequence[float]:  # noqa: ARG002
        """Return a site's ``_num_outcome_totals`` reals for the first sum."""
        return ()

    def _count_diagnostics(self, num_parameters: int) -> tuple[int, int]:  # noqa: ARG002
        """Return the number of counts and of reals in the stage "diagnostics"."""
        raise ValueError("the method has no diagnostics")

    def _compute_diagnostics(self, matrix_PN: Floats, columns: Columns, request: Request) -> Sums:
        """Return a site's part of the stage "diagnostics", if ``_count_diagnostics`` allows it."""
        raise NotImplementedError

    def _fit_intercept(self, scores_N: Floats, columns: Columns, request: Request) -> float:
        """Return a site's best intercept, given the other terms' part of each linear predictor."""
        raise NotImplementedError

    @property
    def _has_intercept(self) -> bool:
        return not (self._is_stratified or self.adjust_for_site)

    def _name_model(self, outcome: str) -> str:
        name = f"{self._label} of {outcome} on {', '.join(self.predictors)}"
        if self.adjust_for_site:
            name += ", adjusted for site"
        return name

    def describe(self) -> str:
        return self._name_model(self.outcome_column)

    def list_columns(self) -> tuple[str, ...]:
        named = [name for one in self.predictors for name in split_predictor(one, self.predictors)]
        return tuple(dict.fromkeys([*self._list_outcome_columns(), *named]))

    def find_event_value(self, context: Context) -> str | None:
        named, reference = super().find_event_value(context), self.reference.get(self.outcome_column)
        if reference is None:
            return named
        if named == reference:
            raise ValueError(f"{named!r} is both the event and the reference level: remove it from reference")
        return next(name for name in context.variables[self.outcome_column].categories if name != reference)

    def find_used(self, records: Records, context: Context) -> Mask:
        is_complete = super().find_used(records, context)
        return np.isin(np.arange(len(is_complete)), self._select_rows(records.columns, is_complete))

    def check(self, context: Context) -> None:
        outcomes = self._list_outcome_columns()
        if len(set(outcomes)) < len(outcomes):
            raise ValueError(f"{outcomes[0]!r} has two roles in the model: name two different columns")
        for name in outcomes[1:]:
            if context.variables[name].type != "number":
                raise ValueError(f'{name!r} is a time, so it needs type = "number" in the dictionary')
        if len(context.variables[outcomes[0]].categories) not in (0, 2):
            raise ValueError(
                f"the outcome {outcomes[0]!r} must be a number, a boolean or a category with two levels: "
                "merge its categories in the dictionary"
            )
        self._check_predictors(context)
        for name, level in self.reference.items():
            if name not in self.list_columns() or not (categories := context.variables[name].categories):
                raise ValueError(f"reference names {name!r}, which is not a column of the model with categories")
            if level not in categories:
                raise ValueError(f"the reference level of {name!r} must be one of {', '.join(categories)}")

    def _check_predictors(self, context: Context) -> None:
        seen = set()
        for predictor in self.predictors:
            columns = split_predictor(predictor, self.predictors)
            if (key := tuple(sorted(columns))) in seen:
                raise ValueError(f"the predictor {predictor!r} is named twice: remove one")
            seen.add(key)
            if len(columns) > 2:
                raise ValueError(f"an interaction has two columns: remove {predictor!r}, or derive a column for it")
            for name in columns:
                if name in self._list_outcome_columns()[: 1 + self._is_stratified]:
                    raise ValueError(f"{name!r} is part of the outcome: remove it from the predictors")
                if name not in self.predictors:
                    raise ValueError(
                        f"the interaction {predictor!r} needs its main effects: add {name!r} to predictors"
                    )
                if columns.count(name) > 1 and context.variables[name].type != "number":
                    raise ValueError(f"only a number has a square: remove {predictor!r}")
        if (num := count_terms(self.predictors, context.variables, with_references=True)) > MAX_TERMS:
            raise ValueError(
                f"the model has {num} terms, counting every category, and at most {MAX_TERMS} are allowed: "
                "remove predictors or merge categories"
            )

    def count_steps(self, context: Context) -> int:  # noqa: ARG002
        return newton.MAX_EVALUATIONS + 2

    def count_values(self, request: Request, context: Context) -> tuple[int, int]:
        num_candidates = count_terms(self.predictors, context.variables, with_references=True)
        if request.stage == "totals" and not request.inputs:
            num_sizes = 4 + len(self._list_rules()) + len(self.list_columns()) + self.adjust_for_site
            return num_sizes + NUM_TERM_COUNTS * num_candidates, self._num_outcome_totals + 2 * num_candidates
        inputs = request.inputs
        expected = {"terms", "centres", "scales", "coefficients", "outcome"}
        if request.stage not in ("newton", "diagnostics") or set(inputs) != expected:
            raise ValueError("the request is not a stage of a regression")
        num_parameters = count_requested_terms(inputs, num_candidates) + self._has_intercept
        if len(inputs["coefficients"]) != num_parameters or len(inputs["outcome"]) != self._num_outcome_inputs:
            raise ValueError("the request's inputs do not fit the model")
        if request.stage == "diagnostics":
            return self._count_diagnostics(num_parameters)
        return 0, newton.count_reals(num_parameters)

    def compute_sums(self, request: Request, records: Records, context: Context) -> Sums:
        columns, exclusions = self._read(records, context)
        terms = list_terms(self.predictors, context.variables)
        # The encoding reports values that overflow, and the server then takes a shorter step.
        with np.errstate(all="ignore"):
            if request.stage == "totals":
                has_event = self._find_events(columns)
                counts, reals = total_terms(terms, columns, has_event)
                num_excluded = len(records.columns[self.list_columns()[0]]) - len(has_event)
                is_lost = num_excluded > 0 and len(has_event) == 0
                sizes = np.array([len(has_event), num_excluded, has_event.sum(), is_lost, *exclusions], np.int64)
                if self.adjust_for_site:
                    sizes = np.append(sizes, len(has_event) > 0)
                return Sums(counts=np.append(sizes, counts), reals=np.append(self._total_outcome(columns), reals))
            if self.adjust_for_site and not self._is_stratified:
                return self._compute_adjusted(
                    build_matrix(terms, columns, request.inputs, intercept=True), columns, request
                )
            matrix_PN = build_matrix(terms, columns, request.inputs, intercept=self._has_intercept)
            if request.stage == "diagnostics":
                return self._compute_diagnostics(matrix_PN, columns, request)
            return Sums(reals=self._compute_derivatives(matrix_PN, columns, request))

    def _compute_adjusted(self, matrix_PN: Floats, columns: Columns, request: Request) -> Sums:
        """Return a site's part of a stage, at the site's own best intercept."""
        # After centring, a term that is constant at the site has no information instead of a rounding error.
        matrix_PN[1:] -= matrix_PN[1:].sum(axis=1, keepdims=True) / matrix_PN.shape[1]
        slopes = request.inputs["coefficients"]
        intercept = self._fit_intercept(np.array(slopes) @ matrix_PN[1:], columns, request)
        coefficients = (intercept, *slopes)
        own = request.model_copy(update={"inputs": request.inputs | {"coefficients": coefficients}})
        if request.stage == "diagnostics":
            return self._compute_diagnostics(matrix_PN, columns, own)
        if np.isinf(intercept) or not matrix_PN.size:  # the intercept alone predicts every outcome
            return Sums(reals=np.zeros(newton.count_reals(len(slopes))))
        point = newton.unpack_point(np.array(coefficients), self._compute_derivatives(matrix_PN, columns, own))
        return Sums(reals=profile_intercept(point))

    def measure_exposure(self, request: Request, records: Records, context: Context) -> Exposure:  # noqa: ARG002
        columns, _ = self._read(records, context)
        outcome = columns[self._list_outcome_columns()[0]]
        groups = [np.ones(len(outcome), bool)]
        if self._has_events or np.isin(outcome, (0, 1)).all():
            groups = [outcome == 0, outcome > 0]
        with np.errstate(all="ignore"):
            cells = count_cells(list_terms(self.predictors, context.variables), columns, groups)
        num_terms = count_terms(self.predictors, context.variables, with_references=False)
        return Exposure(num_records=len(outcome), num_parameters=num_terms + (not self._is_stratified), cells=cells)

    def _read(self, records: Records, context: Context) -> tuple[Columns, list[int]]:
        """Return the columns of a site's valid complete records, and counts of the others.

        There is one count for each kind of invalid value, and then one of the missing values in each column.
        """
        key = self.model_dump_json()
        cached: tuple[Columns, list[int]] | None = records.cache.get(key)
        if cached is None:
            columns = {name: records.columns[name] for name in self.list_columns()}
            columns[self.outcome_column] = self._read_outcome(records, context)
            missing = [~np.isfinite(values) for values in columns.values()]
            is_complete = ~np.logical_or.reduce(missing)
            invalid = [mask & is_complete for mask in self._find_invalid(columns)]
            for mask in invalid:
                is_complete &= ~mask
            rows = self._select_rows(columns, is_complete)
            selected = {name: values[rows] for name, values in columns.items()}
            cached = records.cache[key] = selected, [int(mask.sum()) for mask in (*invalid, *missing)]
        return cached

    def _find_events(self, columns: Columns) -> Mask:
        return (columns[self._list_outcome_columns()[0]] > 0) & self._has_events

    def _request_sample(self, context: Context) -> Generator[Request, Sums, Sample]:
        """Request the first sum, and choose the terms."""
        sums = yield Request(stage="totals")
        rules, terms = self._list_rules(), list_terms(self.predictors, context.variables)
        sizes, term_counts = np.split(sums.counts, [-NUM_TERM_COUNTS * len(terms)])
        num_records, num_excluded, num_events, num_lost_sites, *exclusions = sizes.tolist()
        num_intercepts = 1
        if self.adjust_for_site:
            num_intercepts = exclusions.pop()
        missing = dict(zip(self.list_columns(), exclusions[len(rules) :], strict=True))
        for rule, num in zip(rules, exclusions, strict=False):
            if num:
                shown = num if num >= context.withhold_below else f"fewer than {context.withhold_below}"
                raise AnalysisFailed(f"{rule.problem} (records affected: {shown})", hint=rule.hint)
        if num_records < (least := max(context.withhold_below, 2)):
            raise AnalysisFailed(
                f"fewer than {least} records have a value in every column of the model{describe_missing(missing)}",
                hint="remove the predictors that are often missing, or add sites",
            )
        self._check_range(sums.reals)
        if self._has_events:
            num_others = num_records - num_events if self._is_binomial else None
            check_events(self._name_outcome(context), num_events, num_others, context.withhold_below)
        zeros, ones, zero_events, one_events, outlying_sites = term_counts.reshape(NUM_TERM_COUNTS, -1)
        term_sums, magnitudes = sums.reals[self._num_outcome_totals :].reshape(2, -1)
        totals = TermTotals(zeros, ones, zero_events, one_events, outlying_sites, term_sums, magnitudes)
        limits = {}
        if self._has_events:
            limits = find_limits(terms, totals, self.reference, is_binomial=self._is_binomial)
        design = choose_design(terms, totals, num_records, self.reference, context, limits)
        if context.variables[self._list_outcome_columns()[0]].categories:
            design = replace(design, notes=(f"The event is {self._name_outcome(context)}.", *design.notes))
        if self._has_intercept:
            design = replace(design, notes=(*design.notes, UNADJUSTED))
        elif not self._is_stratified:
            design = replace(design, notes=(*design.notes, ADJUSTED))
        if num_records <= design.num_terms + num_intercepts:
            raise AnalysisFailed(
                f"{num_records} complete records are too few for {len(design.names)} terms",
                hint="remove predictors, merge categories or add sites",
            )
        pure = find_sparse_levels(terms, totals, num_records, 1, is_binomial=self._is_binomial)
        infinite = [terms[index].name for index in limits]
        outcome = "the same outcome" if self._is_binomial else "no event"
        if self._has_events and set(pure) - set(infinite):
            raise AnalysisFailed(
                f"{self._divergence}: there is no finite estimate for {', '.join(pure)}, because the records at one "
                f"level all have {outcome}",
                hint="merge that level with another in the dictionary, exclude its records, or remove the predictor",
            )
        outcome_totals = sums.reals[: self._num_outcome_totals].tolist()
        warnings = warn_about_terms(
            terms, totals, num_records, has_events=self._has_events, is_binomial=self._is_binomial
        )
        if infinite:
            warnings.append(
                f"There is no finite estimate for {', '.join(infinite)}, whose records all have {outcome}. The other "
                "estimates equal those without these records."
            )
        if num_lost_sites:
            warnings.append(
                f"The model leaves out {num_lost_sites} of the sites, where no record is complete"
                f"{describe_missing(missing)}."
            )
        return Sample(
            num_records, num_excluded, num_events, missing, outcome_totals, design, tuple(warnings), num_intercepts
        )

    def _check_range(self, reals: Floats | float) -> None:
        if not np.isfinite(reals).all():
            raise AnalysisFailed(
                f"the sums overflow, because a value in one of {', '.join(self.list_columns())} is too large",
                hint="use a larger unit, or exclude impossible values with a range in the dictionary",
            )

    def _make_request(self, stage: str, sample: Sample, coefficients: Floats, outcome: Sequence[float] = ()) -> Request:
        inputs = {"coefficients": (*coefficients.tolist(), *sample.design.limits.values()), "outcome": tuple(outcome)}
        return Request(stage=stage, inputs=sample.design.to_inputs() | inputs)

    def _request_point(
        self, sample: Sample, coefficients: Floats, outcome: Sequence[float] = ()
    ) -> Generator[Request, Sums, Point]:
        sums = yield self._make_request("newton", sample, coefficients, outcome)
        return newton.unpack_point(coefficients, sums.reals)

    def _request_start(
        self, sample: Sample, intercept: float = 0.0, outcome: Sequence[float] = ()
    ) -> Generator[Request, Sums, Point]:
        """Evaluate the model without effects, and check that the terms can be told apart."""
        coefficients = np.zeros(len(sample.design.names))
        if self._has_intercept:
            coefficients = np.append(intercept, coefficients)
        null = replace(sample, design=replace(sample.design, limits={}))
        start = yield from self._request_point(null, coefficients, outcome)
        self._check_start(sample, start)
        return start

    def _check_start(self, sample: Sample, start: Point) -> None:
        self._check_range(start.log_likelihood)
        if self._has_intercept:
            moments = start.information / start.information[0, 0]
            covariance = moments[1:, 1:] - np.outer(moments[0, 1:], moments[0, 1:])
        else:
            covariance = start.information / (sample.num_events or sample.num_records)
        newton.check_rank(covariance, sample.design.names, is_stratified=not self._has_intercept)

    def _request_maximum(self, sample: Sample, start: Point) -> Generator[Request, Sums, Point]:
        if sample.design.limits:
            start = yield from self._request_point(sample, start.coefficients)
            self._check_start(sample, start)
        try:
            return (yield from newton.maximise(partial(self._request_point, sample), start))
        except newton.Diverged as diverged:
            names = sample.design.names
            moving = newton.name_largest(names, diverged.movement[-len(names) :], 0.2)
            if diverged.is_infinite:
                problem = f"{self._divergence}: the outcome of some or all records is predicted perfectly by {moving}"
                problem += ", so there is no finite estimate"
            else:
                problem = f"the fit did not converge within {newton.MAX_EVALUATIONS} iterations, mainly for {moving}"
            hint = "remove such a predictor or merge its categories, and exclude impossible values with a range"
            raise AnalysisFailed(problem, hint=hint) from None

    def _make_result(
        self,
        sample: Sample,
        context: Context,
        *,
        description: str,
        statistics: Mapping[str, Cell],
        tables: Sequence[Table],
        figures: Sequence[Figure],
        diagnostics: Sequence[Table] = (),
        warnings: Sequence[str] = (),
    ) -> Result:
        """Return the result, with the sample's sizes and warnings added to the method's own."""
        is_withheld = 0 < sample.num_excluded < context.withhold_below
        sizes: dict[str, Cell] = {
            "Records": sample.num_records,
            "Records excluded": None if is_withheld else sample.num_excluded,
        }
        title = self._name_model(self._name_outcome(context))
        intercepts = ""
        if self._has_intercept:
            intercepts = ", and has one intercept for all sites"
        elif not self._is_stratified:
            intercepts = ", and has a fixed intercept for each site"
        cautions = warn_about_sample(
            sample, context.withhold_below, has_events=self._has_events, is_binomial=self._is_binomial
        )
        return Result(
            method=self.model_dump()["method"],
            title=self.title or title[0].upper() + title[1:],
            description=(
                f"{description} Records with a missing value in any column of the model were excluded. "
                f"The model was fitted to sums over the sites, without pooling their records{intercepts}."
            ),
            num_records=sample.num_records,
            tables=(*tables, tabulate_fit(sizes | dict(statistics)), *diagnostics),
            figures=tuple(figures),
            warnings=(*cautions, *warnings),
        )
