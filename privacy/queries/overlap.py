"""Find the exact analyses that can reveal one site's sums, or a few of its records. The findings stay at the site.

A sketch adds the hashes of a set of records into buckets. Two sets that differ by a few records differ in about as many
buckets, so a site can compare them without keeping a deleted record.

Shape suffixes: R records, B buckets.
"""

from __future__ import annotations

import hashlib
import operator
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from ...core import extensions

FEW_RECORDS = 10
NUM_BUCKETS = 128
MODULUS = 1 << 16

Sketch = tuple[int, ...]
Hashes = npt.NDArray[np.uint64]


@dataclass(frozen=True, slots=True)
class AnalysisSketch:
    """The records of one analysis.

    Attributes:
        members, others: Sketches of the positions in the table that are inside and outside its subgroup.
        values: A sketch of the values that it reads, in any order.
        definition: A digest of its columns and its condition. Other definitions can give similar values by chance.
        site_columns: The columns whose values may identify the site.
    """

    members: Sketch
    others: Sketch
    values: Sketch
    definition: str
    site_columns: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class QuerySketch:
    """The size of a site's table, the records of each analysis of a query, and its ``list_formulas``."""

    num_records: int
    analyses: tuple[AnalysisSketch, ...]
    formulas: tuple[str, ...] = ()


def sketch_query(query: extensions.analytics.Query, records: extensions.analytics.Records) -> QuerySketch:
    """Return the sketches of a query's analyses at one site."""
    positions_R, analyses = _mix(np.arange(records.num_people, dtype=np.uint64)), []
    for index in range(len(query.analyses)):
        selection = extensions.analytics.select_records(query, index, records)
        definition = repr((sorted(selection.records.columns), query.analyses[index].where))
        analyses.append(
            AnalysisSketch(
                members=_add_hashes(positions_R[selection.is_member_R]),
                others=_add_hashes(positions_R[~selection.is_member_R]),
                values=_add_hashes(_hash_values(selection.records)),
                definition=hashlib.sha256(definition.encode()).hexdigest(),
                site_columns=_list_site_columns(query, index, records),
            )
        )
    return QuerySketch(
        records.num_people,
        tuple(analyses),
        extensions.analytics.list_formulas(query.derive or {}, query.dictionary or {}),
    )


def list_findings(sketch: QuerySketch, earlier: Mapping[str, QuerySketch]) -> list[str]:
    """Say what a query's results can reveal, given the ``earlier`` queries of its table by ID, newest first."""
    findings = [
        f"this site's own sums, if no other site has its values of {name}"
        for name in dict.fromkeys(name for analysis in sketch.analyses for name in analysis.site_columns)
    ]
    findings += [f"single people, if the formula of {name} sets them apart" for name in sketch.formulas]
    others: dict[str, AnalysisSketch] = {}
    for id, query in earlier.items():
        others |= {f"analysis {number} of study {id}": one for number, one in enumerate(query.analyses, 1)}
    differences = []
    for number, analysis in enumerate(sketch.analyses, 1):
        differences += _describe_closest(f"analysis {number}", _measure_differences(analysis, others))
        others[f"analysis {number}"] = analysis
    sizes = [(abs(sketch.num_records - one.num_records), f"that of study {id}") for id, one in earlier.items()]
    return findings + (differences or _describe_closest("the table's size", sizes))


def _measure_differences(analysis: AnalysisSketch, others: Mapping[str, AnalysisSketch]) -> list[tuple[int, str]]:
    differences = [(sum(map(bool, analysis.others)), "the whole table")]
    for name, other in others.items():
        differences.append((_count_differing(analysis.members, other.members), name))
        if analysis.definition == other.definition:
            differences.append((_count_differing(analysis.values, other.values), name))
        if any(other.others):
            differences.append((_count_differing(analysis.members, other.others), f"the records outside {name}"))
    return differences


def _describe_closest(subject: str, differences: list[tuple[int, str]]) -> list[str]:
    close = [(count, name) for count, name in differences if 0 < count < FEW_RECORDS]
    if not close:
        return []
    count, name = min(close, key=operator.itemgetter(0))
    return [f"single people, by subtraction: {subject} differs from {name} by about {count} of this site's records"]


def _list_site_columns(
    query: extensions.analytics.Query, index: int, records: extensions.analytics.Records
) -> tuple[str, ...]:
    """Return the inputs in which a site has only one value, or at most half of the categories."""
    variables, names = query.context.variables, []
    for name in query.list_inputs(index):
        values_R = records.columns[name]
        num_values = len(np.unique(values_R[~np.isnan(values_R)]))
        if 1 <= num_values <= max(1, len(variables[name].categories) // 2):
            names.append(name)
    return tuple(names)


def _hash_values(records: extensions.analytics.Records) -> Hashes:
    hashes_R = np.zeros(records.num_people, np.uint64)
    for name in sorted(records.columns):
        values_R = np.nan_to_num(records.columns[name].astype(np.float64), nan=np.finfo(np.float64).max)
        hashes_R = _mix(hashes_R ^ values_R.view(np.uint64))
    hashes_R.sort()
    repeats_R = np.arange(len(hashes_R)) - np.searchsorted(hashes_R, hashes_R)  # equal records must count separately
    return _mix(hashes_R + repeats_R.astype(np.uint64))


def _mix(words_R: Hashes) -> Hashes:
    """Hash 64-bit words with SplitMix64."""
    words_R = words_R + np.uint64(0x9E3779B97F4A7C15)
    for shift, factor in (30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB):
        words_R = (words_R ^ (words_R >> np.uint64(shift))) * np.uint64(factor)
    return words_R ^ (words_R >> np.uint64(31))


def _add_hashes(hashes_R: Hashes) -> Sketch:
    terms_R, buckets_R = np.divmod(hashes_R.view(np.int64), NUM_BUCKETS)
    sums_B = np.bincount(buckets_R, 1 + terms_R % (MODULUS - 1), NUM_BUCKETS)
    return tuple(int(total) % MODULUS for total in sums_B)


def _count_differing(one: Sketch, other: Sketch) -> int:
    return sum(map(operator.ne, one, other))
