"""Compare the sites' units, codes and filters before a tabular plan spends its budget.

These follow from headers and registered settings, so the answer depends on no record. The query is a profile with so
much noise that it costs almost nothing. A site marks a bucket by adding ``Query.most_per_site``, which dwarfs that
noise. The same kind of query counts the sites whose tables have changed since they were measured.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations

import numpy as np

from ...columns.cells import find_categories
from ...errors import ConfigError
from ..analytics.answer import Answers
from ..analytics.query import Profile, Query
from .plan import TabularPlan

CONVENTIONS = "tabular conventions"  # starts the query's name
CHANGES = f"{CONVENTIONS} since"  # likewise, followed by the ID of the statistics that a plan would reuse
_ANSWERED, _HAS_LAYOUT, _FILTERS, _ASSUMES, _FIRST_CODES = range(5)
_FIRST_UNIT = _FIRST_CODES + 100
# These three stand for codes that run backwards, which no column has.
_READ_AS_TEXT, _DECLARED_TEXT, CHANGED = _FIRST_CODES + 10, _FIRST_CODES + 20, _FIRST_CODES + 30
NUM_BUCKETS = 1024
_UNSPENT = "no statistics were gathered"


@dataclass(frozen=True, slots=True)
class Conventions:
    """The numbers of sites that filter rows or assume a unit, or None if a site has not said, and warnings.

    ``text`` has the features that one site has declared as text, or that all read as text, unless the plan types them.
    """

    filtering_sites: int | None = None
    assuming_sites: int | None = None
    warnings: tuple[str, ...] = ()
    text: tuple[str, ...] = ()


def profile_conventions(column: str) -> Profile:
    """Return the question about one column."""
    return Profile(kind="profile", column=column, buckets=NUM_BUCKETS, k=16)


def mark_table(*, has_layout: bool, has_filter: bool, assumes_unit: bool) -> list[int]:
    """Return the buckets that a site marks for every column."""
    marks = {_ANSWERED: True, _HAS_LAYOUT: has_layout, _FILTERS: has_filter, _ASSUMES: assumes_unit}
    return [bucket for bucket, is_marked in marks.items() if is_marked]


def mark_column(codes: tuple[int, int] | None, unit: str) -> list[int]:
    """Return the buckets for a column's lowest and highest code, and for a unit that is not converted."""
    buckets = []
    if codes:
        buckets.append(_FIRST_CODES + 10 * codes[0] + codes[1])
    if unit:
        digest = hashlib.sha256(b"foedus/unit/" + unit.encode()).digest()
        buckets.append(_FIRST_UNIT + int.from_bytes(digest[:8]) % (NUM_BUCKETS - _FIRST_UNIT))
    return buckets


def mark_text(*, is_declared: bool) -> list[int]:
    """Return the buckets for a column that is registered as text."""
    return [_READ_AS_TEXT, _DECLARED_TEXT] if is_declared else [_READ_AS_TEXT]


def compare_conventions(plan: TabularPlan, answered: Sequence[tuple[Query, Answers]]) -> Conventions:
    """Read the answers to the queries of ``build_convention_checks``.

    Raises:
        ConfigError: Sites differ in the unit or the codes of a column, and the dictionary does not settle that.
    """
    marks = _count_marks(answered)
    problems, warnings = [], []
    for name, sites in marks.items():
        if sum(bucket >= _FIRST_UNIT for bucket in sites) > 1:
            problems.append(f"the sites state different units for {name!r}")
        shift = _describe_shift(plan, name, sites)
        if not shift:
            continue
        if _may_be_intended(plan, name, sites):
            warnings.append(f"{shift}; check that each number means the same at all sites")
        else:
            problems.append(shift)
    if problems:
        raise ConfigError(
            "; ".join([*problems, _UNSPENT]),
            hint="define each such column in [dictionary], with its unit or all its valid codes; a site maps other "
            'codes with --replace COLUMN:OLD=NEW. If the column is a count, define it with type = "number"',
        )
    table, num_sites = marks[plan.tabular.target], answered[0][1].num_sites
    num_unchecked = num_sites - table.get(_HAS_LAYOUT, 0)
    if num_unchecked:
        warnings.append(
            f"the codes and outcomes of {num_unchecked} of the sites were not checked, because their tables were "
            "registered without a layout; they can run 'foedus site data add' again"
        )
    untyped = [name for name in plan.tabular.features if name not in {*plan.dictionary, *plan.tabular.ranges}]
    text = tuple(
        name for name in untyped if _DECLARED_TEXT in marks[name] or marks[name].get(_READ_AS_TEXT) == num_sites
    )
    if table.get(_ANSWERED, 0) < num_sites:  # a stored answer may lack some sites' marks
        return Conventions(warnings=tuple(warnings), text=text)
    return Conventions(table.get(_FILTERS, 0), table.get(_ASSUMES, 0), tuple(warnings), text)


def count_changed_tables(query: Query, answers: Answers) -> int:
    """Read the answer to the query of ``build_change_check``."""
    return _count_marks([(query, answers)])[query.questions[0].column].get(CHANGED, 0)


def _count_marks(answered: Sequence[tuple[Query, Answers]]) -> dict[str, dict[int, int]]:
    """Return, for each column, the number of sites in each marked bucket."""
    marks = {}
    for query, answers in answered:
        for answer in answers.answers:
            counts = {int(one.label[1:]): round((one.value or 0) / query.most_per_site) for one in answer.estimates[1:]}
            marks[answer.column] = {bucket: count for bucket, count in counts.items() if count > 0}
    return marks


def _list_codes(sites: Mapping[int, int]) -> list[tuple[int, int]]:
    pairs = (divmod(bucket - _FIRST_CODES, 10) for bucket in sites if _FIRST_CODES <= bucket < _FIRST_UNIT)
    return sorted((low, high) for low, high in pairs if low <= high)


def _describe_shift(plan: TabularPlan, name: str, sites: Mapping[int, int]) -> str:
    """Describe two sites that have equally many codes but start at different numbers."""
    codes = _list_codes(sites)
    ends = {str(code) for pair in codes for code in pair}
    if name == plan.tabular.target and ends <= set(plan.tabular.labels):
        return ""
    for (low, high), (other_low, other_high) in combinations(codes, 2):
        if high - low == other_high - other_low:
            return f"{name!r} has the codes {low} to {high} at some sites, and {other_low} to {other_high} at others"
    return ""


def _may_be_intended(plan: TabularPlan, name: str, sites: Mapping[int, int]) -> bool:
    """Return whether the plan declares a column as a count, or as a category that allows all its codes."""
    codes = _list_codes(sites)
    if name not in plan.dictionary:
        if name not in plan.tabular.ranges or sum(high - low == 1 for low, high in codes) > 1:  # 0/1 beside 1/2
            return False
        least, most = plan.tabular.ranges[name]
        return all(least <= low and high <= most for low, high in codes)
    variable = plan.dictionary[name]
    if variable.categories:
        return bool((find_categories(np.unique(codes), list(variable.index_spellings())) >= 0).all())
    return variable.type == "number"
