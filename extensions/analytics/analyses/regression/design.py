"""The design matrix of a regression: named terms, their totals over all sites, and reference levels.

The candidate terms include every category. After the first sum the server knows which categories occur, chooses the
reference levels, and tells the sites which terms to use and how to centre and scale them.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product

import numpy as np

from .....columns.dictionary import Variable
from .....errors import AnalysisFailed
from ...answer import Integers
from ..method import Context, Floats
from ..method import Mask as Mask

MAX_TERMS = 200  # the information matrix must fit in one message
INTERCEPT = "(intercept)"
NUM_TERM_COUNTS = 5  # the integer fields of TermTotals
OUTLYING = 5  # in standard deviations from the mean
OUTLYING_SHARE = 2 / 3  # of the variance


@dataclass(frozen=True, slots=True)
class Term:
    """A column of the design matrix.

    Attributes:
        name: Its name in results, such as "age", "sex: male" or "age × sex: male".
        factors: The columns that it multiplies, each with the index of a category, or None for the value itself.
    """

    name: str
    factors: tuple[tuple[str, int | None], ...]

    @property
    def is_plain(self) -> bool:
        """Whether the term is the value of one number or boolean."""
        return len(self.factors) == 1 and self.factors[0][1] is None

    def evaluate(self, columns: Mapping[str, Floats]) -> Floats:
        """Return the term's value for each record."""
        values = [columns[name] if level is None else columns[name] == level for name, level in self.factors]
        return np.asarray(math.prod(values), np.float64)


@dataclass(frozen=True, slots=True, eq=False)
class TermTotals:
    """Totals of each candidate term over the complete records.

    Attributes:
        zeros: The number of records in which the term is 0.
        ones: The number of records in which it is 1.
        zero_events: The number of ``zeros`` that have the event, at the sites where the term has only these two values.
        one_events: The number of ``ones`` that have the event, at the same sites.
        outlying_sites: The number of sites at which a few extreme values account for most of a number's variance.
        sums: The sum of its values.
        magnitudes: The sum of their absolute values.
    """

    zeros: Integers
    ones: Integers
    zero_events: Integers
    one_events: Integers
    outlying_sites: Integers
    sums: Floats
    magnitudes: Floats


@dataclass(frozen=True, slots=True, eq=False)
class Design:
    """The terms of a model, without its intercept.

    Attributes:
        indices: The index of each term among the candidates.
        names: The name of each term.
        centres: The mean of each term, which sites subtract.
        scales: The mean absolute value of each term, by which sites then divide.
        withheld: The names of the terms that rest on too few records to be shown, which can include the intercept.
        notes: Footnotes on reference levels, units and omitted terms.
        limits: The fixed coefficients of further candidates, whose estimates are infinite, by index.
    """

    indices: tuple[int, ...]
    names: tuple[str, ...]
    centres: Floats
    scales: Floats
    withheld: frozenset[str]
    notes: tuple[str, ...]
    limits: Mapping[int, float]

    @property
    def num_terms(self) -> int:
        """The degrees of freedom of the model's terms."""
        return len(self.names) + len(self.limits)

    def to_inputs(self) -> dict[str, tuple[float, ...]]:
        """Return the inputs of a request from which ``build_matrix`` builds this design."""
        return {
            "terms": (*self.indices, *self.limits),
            "centres": tuple(self.centres.tolist() + [0.0] * len(self.limits)),
            "scales": tuple(self.scales.tolist() + [1.0] * len(self.limits)),
        }


def split_predictor(predictor: str, predictors: Sequence[str]) -> tuple[str, ...]:
    """Return the columns of a predictor. "a:b" is an interaction if a or b is a predictor, and else a column's name."""
    parts = tuple(part.strip() for part in predictor.split(":"))
    return parts if any(part in predictors for part in parts) else (predictor,)


def count_terms(predictors: Sequence[str], variables: Mapping[str, Variable], *, with_references: bool) -> int:
    """Return the number of terms without listing them, since an interaction can have very many."""
    omitted = 0 if with_references else 1
    sizes = {name: len(one.categories) - omitted if one.categories else 1 for name, one in variables.items()}
    return sum(math.prod(sizes[name] for name in split_predictor(one, predictors)) for one in predictors)


def list_terms(predictors: Sequence[str], variables: Mapping[str, Variable]) -> list[Term]:
    """Return the candidate terms, with one for every category."""
    terms = []
    for predictor in predictors:
        choices = [_list_factors(name, variables[name]) for name in split_predictor(predictor, predictors)]
        for choice in product(*choices):
            labels, factors = zip(*choice, strict=True)
            terms.append(Term(" × ".join(labels), factors))
    return terms


def total_terms(terms: Sequence[Term], columns: Mapping[str, Floats], has_event: Mask) -> tuple[Integers, Floats]:
    """Return a site's counts and reals for ``TermTotals``, with one row per field."""
    counts, reals = np.zeros((NUM_TERM_COUNTS, len(terms)), np.int64), np.zeros((2, len(terms)))
    for index, term in enumerate(terms):
        values = term.evaluate(columns)
        is_zero, is_one = values == 0, values == 1
        # The outcome of someone whose measurement happens to be 0 or 1 is not needed, so it is not sent.
        is_counted = has_event & (is_zero | is_one).all()
        masks = (is_zero, is_one, is_zero & is_counted, is_one & is_counted)
        counts[:-1, index] = [np.count_nonzero(mask) for mask in masks]
        counts[-1, index] = term.is_plain and _has_outliers(values)
        reals[:, index] = values.sum(), np.abs(values).sum()
    return counts, reals


def choose_design(
    terms: Sequence[Term],
    totals: TermTotals,
    num_records: int,
    reference: Mapping[str, str],
    context: Context,
    limits: Mapping[int, float],
) -> Design:
    """Return the terms that remain without the reference levels and the categories that nobody has."""
    eligible = totals.ones.copy()
    eligible[list(limits)] = 0
    references = _choose_references(terms, replace(totals, ones=eligible), reference, context)
    is_empty = (totals.zeros == num_records).tolist()
    empty_levels = {term.factors[0] for term, empty in zip(terms, is_empty, strict=True) if empty and _is_level(term)}
    indices, omitted = [], []
    for index, term in enumerate(terms):
        if index in limits or any(factor in references for factor in term.factors):
            continue
        if is_empty[index] and any(level is not None for _, level in term.factors):
            if _is_level(term) or empty_levels.isdisjoint(term.factors):
                omitted.append(term.name)
        else:
            indices.append(index)
    rare = _find_rare(terms, indices, totals, num_records, context.withhold_below)
    notes = []
    if references:
        notes.append(f"Reference levels: {'; '.join(references.values())}.")
    used = dict.fromkeys(name for term in terms for name, _ in term.factors)
    if units := [f"{name} in {unit}" for name in used if (unit := context.variables[name].unit)]:
        notes.append(f"Effects are per unit, with {', '.join(units)}.")
    if any(len(term.factors) > 1 for term in terms):
        notes.append(
            "For a predictor in an interaction or a square, the main effect holds where the other factor is 0 or at "
            "its reference level. If 0 is unrealistic, as for an age or a year, subtract a typical value."
        )
    if omitted:
        notes.append(f"Omitted because no complete record has them: {'; '.join(omitted)}.")
    magnitudes = totals.magnitudes[indices] / num_records
    return Design(
        indices=tuple(indices),
        names=tuple(terms[index].name for index in indices),
        centres=totals.sums[indices] / num_records,
        scales=np.where(magnitudes > 0, magnitudes, 1.0),
        withheld=frozenset(rare),
        notes=tuple(notes),
        limits=limits,
    )


def count_requested_terms(inputs: Mapping[str, Sequence[float]], num_candidates: int) -> int:
    """Return the number of terms in a request. Raise ``ValueError`` unless ``build_matrix`` can use its inputs."""
    indices = inputs["terms"]
    if not indices or len(set(indices)) < len(indices) or not set(indices) <= set(range(num_candidates)):
        raise ValueError("the request's terms are not distinct terms of the model")
    if len(inputs["centres"]) != len(indices) or len(inputs["scales"]) != len(indices) or min(inputs["scales"]) <= 0:
        raise ValueError("the request needs a centre and a positive scale for each term")
    return len(indices)


def build_matrix(
    terms: Sequence[Term], columns: Mapping[str, Floats], inputs: Mapping[str, Sequence[float]], *, intercept: bool
) -> Floats:
    """Return the centred and scaled terms of a request, with one row per term and the intercept first."""
    num_records = len(next(iter(columns.values())))
    matrix_PN = np.ones((intercept + len(inputs["terms"]), num_records))
    requested = zip(inputs["terms"], inputs["centres"], inputs["scales"], strict=True)
    for row, (index, centre, scale) in enumerate(requested, start=int(intercept)):
        np.subtract(terms[int(index)].evaluate(columns), centre, out=matrix_PN[row])
        matrix_PN[row] /= scale
    return matrix_PN


def count_cells(terms: Sequence[Term], columns: Mapping[str, Floats], groups: Sequence[Mask]) -> Integers:
    """Return the size of each group, and its number of records at each level of each term with two values."""
    cells = [np.count_nonzero(group) for group in groups]
    for term in terms:
        values = term.evaluate(columns)
        is_lowest = values == values.min(initial=np.inf)
        if (is_lowest | (values == values.max(initial=-np.inf))).all():
            cells += [np.count_nonzero(level & group) for level in (is_lowest, ~is_lowest) for group in groups]
    return np.array(cells, np.int64)


def _has_outliers(values: Floats) -> bool:
    """Return whether extreme values dominate the variance. The rarer of only two values does not count as extreme."""
    if ((values == values.min(initial=np.inf)) | (values == values.max(initial=-np.inf))).all():
        return False
    squares = (values - values.mean()) ** 2
    return bool(squares[squares > OUTLYING**2 * squares.mean()].sum() > OUTLYING_SHARE * squares.sum())


def _list_factors(name: str, variable: Variable) -> list[tuple[str, tuple[str, int | None]]]:
    if not variable.categories:
        return [(name, (name, None))]
    return [(f"{name}: {category}", (name, level)) for level, category in enumerate(variable.categories)]


def _is_level(term: Term) -> bool:
    return len(term.factors) == 1 and term.factors[0][1] is not None


def _choose_references(
    terms: Sequence[Term], totals: TermTotals, reference: Mapping[str, str], context: Context
) -> dict[tuple[str, int | None], str]:
    """Return the name of each reference level, by its factor. The default is the first category that may be shown."""
    least = max(context.withhold_below, 1)
    references = {}
    for column in dict.fromkeys(term.factors[0][0] for term in terms if _is_level(term)):
        levels = [index for index, term in enumerate(terms) if _is_level(term) and term.factors[0][0] == column]
        if np.count_nonzero(totals.ones[levels]) < 2:
            raise AnalysisFailed(
                f"{column} has the same category in all complete records", hint="remove it from the predictors"
            )
        if column in reference:
            levels = [levels[list(context.variables[column].categories).index(reference[column])]]
        chosen = next((terms[index] for index in levels if totals.ones[index] >= least), None)
        if chosen is None:
            raise AnalysisFailed(
                f"the reference level {terms[levels[0]].name} has too few complete records (fewer than {least})",
                hint="choose a more common one with reference, or merge categories in the dictionary",
            )
        references[chosen.factors[0]] = f"{column} = {chosen.name.removeprefix(f'{column}: ')}"
    return references


def _find_rare(
    terms: Sequence[Term], indices: Sequence[int], totals: TermTotals, num_records: int, least: int
) -> set[str]:
    """Return the names of the coefficients that rest on a group of fewer than ``least`` records."""
    rare: set[str] = set()
    sizes = {terms[index]: num_records - int(totals.zeros[index]) for index in indices}
    binary = set()
    for index in indices:
        term = terms[index]
        if sizes[term] < least:
            rare.add(term.name)
        if num_records - totals.ones[index] < least:
            rare.update((term.name, INTERCEPT))
        if sizes[term] == totals.ones[index]:
            binary.add(term)

    # In an interaction, a main effect describes only the records at the other predictor's reference level.
    main_effects = {term.factors[0]: term for term in sizes if len(term.factors) == 1}
    interactions = defaultdict(list)
    for term in sizes:
        if len(term.factors) == 2 and term.factors[0] != term.factors[1]:
            interactions[term.factors[0][0], term.factors[1][0]].append(term)
    for pair, products in interactions.items():
        sides = [[term for (column, _), term in main_effects.items() if column == name] for name in pair]
        for side, others in (sides, sides[::-1]):
            for main in side if binary.issuperset(others) else ():
                own = [term for term in products if main.factors[0] in term.factors]
                if sizes[main] - sum(sizes[term] for term in own) < least:
                    rare.update(term.name for term in (main, *own))
        if binary.issuperset(mains := sides[0] + sides[1]):
            num_at_references = num_records - sum(sizes[term] for term in mains) + sum(sizes[term] for term in products)
            if num_at_references < least:
                rare.update((INTERCEPT, *(term.name for term in mains + products)))
    return rare
