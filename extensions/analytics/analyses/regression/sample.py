"""The complete records of a regression, as its first sum describes them, with the checks and warnings that follow."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from .....errors import AnalysisFailed
from .design import Design, Term, TermTotals

MANY_EXCLUDED = 0.1  # the share of incomplete records that gets a warning
FEW_AT_LEVEL = 5  # the number of events at a level below which its Wald interval gets a warning
FEW_PER_TERM = 10  # the number of events per term below which estimates get a warning
INFINITE = 200.0  # a coefficient at which a level's records add nothing to the likelihood


@dataclass(frozen=True, slots=True, eq=False)
class Sample:
    """The complete records of all sites.

    Attributes:
        num_records: The number of complete records.
        num_excluded: The number of other records.
        num_events: The number of complete records that have the event.
        missing: The number of records without a value, by column.
        outcome_totals: The sums of the method's ``_total_outcome``.
        design: The model's terms.
        warnings: Reasons for caution about single sites and terms.
        num_intercepts: The number of sites with complete records if the model adjusts for the site, or else 1.
    """

    num_records: int
    num_excluded: int
    num_events: int
    missing: Mapping[str, int]
    outcome_totals: list[float]
    design: Design
    warnings: tuple[str, ...]
    num_intercepts: int


def describe_missing(missing: Mapping[str, int]) -> str:
    """Return a remark that names the columns that are missing most often, or "" if none is."""
    most = max(missing.values())
    return (
        f" (most often missing: {', '.join(name for name, num in missing.items() if 2 * num > most)})" if most else ""
    )


def check_events(outcome: str, num_events: int, num_others: int | None, withhold_below: int) -> None:
    """Raise ``AnalysisFailed`` if too few records have the event, or too few lack it where that matters."""
    least = max(withhold_below, 1)
    subject = "no complete record has" if least == 1 else f"fewer than {least} complete records have"
    for num, value in ((num_events, "the event"), (num_others, "the other outcome")):
        if num is not None and num < least:
            raise AnalysisFailed(
                f"the outcome {outcome} varies too little: {subject} {value}",
                hint="check how the outcome is coded, or add sites",
            )


def find_sparse_levels(
    terms: Sequence[Term], totals: TermTotals, num_records: int, least: int, *, is_binomial: bool
) -> list[str]:
    """Return the binary terms with a level that has fewer than ``least`` events or, if binomial, non-events.

    A level without any such record is the usual cause of separation, and needs no iteration to find.
    """
    is_binary = (totals.zeros + totals.ones == num_records) & (totals.zeros > 0) & (totals.ones > 0)
    is_sparse = (totals.one_events < least) | ((totals.ones - totals.one_events < least) & is_binomial)
    # The records outside a category are in other categories, which have their own terms.
    is_plain = np.array([term.is_plain for term in terms])
    is_sparse |= is_plain & ((totals.zero_events < least) | ((totals.zeros - totals.zero_events < least) & is_binomial))
    return [term.name for term, found in zip(terms, is_binary & is_sparse, strict=True) if found]


def find_limits(
    terms: Sequence[Term], totals: TermTotals, reference: Mapping[str, str], *, is_binomial: bool
) -> dict[int, float]:
    """Return the limit of the coefficient of each category with only one outcome, such as a site without events.

    The column must keep two other categories to compare, including its reference level, and be in no interaction.
    """
    has_none = (totals.ones > 0) & (totals.one_events == 0)
    has_all = (totals.ones > 0) & (totals.one_events == totals.ones) & is_binomial
    limits = INFINITE * has_all - INFINITE * has_none
    interacting = {name for term in terms if len(term.factors) > 1 for name, _ in term.factors}
    found = {}
    for column in sorted({term.factors[0][0] for term in terms} - interacting):
        levels = [index for index, term in enumerate(terms) if term.factors[0][0] == column and totals.ones[index]]
        pure = {index: float(limits[index]) for index in levels if limits[index]}
        if column in reference and f"{column}: {reference[column]}" in [terms[index].name for index in pure]:
            continue
        if len(levels) - len(pure) >= 2:
            found.update(pure)
    return found


def warn_about_terms(
    terms: Sequence[Term], totals: TermTotals, num_records: int, *, has_events: bool, is_binomial: bool
) -> list[str]:
    """Return warnings about extreme values, and about levels with few events."""
    warnings = []
    if outlying := [term.name for term, num in zip(terms, totals.outlying_sites, strict=True) if num]:
        warnings.append(
            f"At one or more sites, a few extreme values of {', '.join(outlying)} account for most of the variance, "
            "and can dominate the estimates. If they are errors or codes such as 999, a range in the dictionary makes "
            "sites find them. If the column is skewed, consider its logarithm."
        )
    if has_events and (sparse := find_sparse_levels(terms, totals, num_records, FEW_AT_LEVEL, is_binomial=is_binomial)):
        warnings.append(
            f"Fewer than {FEW_AT_LEVEL} records {'have or lack' if is_binomial else 'have'} the event at a level of "
            f"{', '.join(sparse)}, so Wald intervals that involve it are unreliable. Consider merging categories."
        )
    return warnings


def warn_about_sample(sample: Sample, withhold_below: int, *, has_events: bool, is_binomial: bool) -> list[str]:
    """Return the sample's warnings, and those about many excluded records, few events and withheld terms."""
    warnings, names = list(sample.warnings), sample.design.names
    if (share := sample.num_excluded / (sample.num_records + sample.num_excluded)) > MANY_EXCLUDED:
        amount = f"More than {MANY_EXCLUDED:.0%}" if sample.num_excluded < withhold_below else f"{share:.0%}"
        warnings.append(
            f"{amount} of the records were excluded{describe_missing(sample.missing)}. The estimates can be biased "
            "if these differ from the complete records."
        )
    num, unit = sample.num_records, "records"
    if is_binomial and 2 * sample.num_events > sample.num_records:
        num, unit = sample.num_records - sample.num_events, "records without the event"
    elif has_events:
        num, unit = sample.num_events, "records with the event"
    if num < FEW_PER_TERM * len(names):
        warnings.append(
            f"There are only {num} {unit} for {len(names)} {'terms' if len(names) > 1 else 'term'}. With fewer than "
            f"{FEW_PER_TERM} per term, the model may be overfitted and its intervals unreliable."
        )
    if withheld := [name for name in names if name in sample.design.withheld]:
        warnings.append(f"Estimates from fewer than {withhold_below} records are withheld: {', '.join(withheld)}.")
    return warnings
