"""The complete records of a regression, as its first sum describes them, with the checks and warnings that follow."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np

from .....errors import AnalysisFailed
from .design import Design, Term, TermTotals

MANY_EXCLUDED = 0.1  # the share of incomplete records that gets a warning
FEW_PER_TERM = 10  # the number of events per term below which estimates get a warning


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
    """

    num_records: int
    num_excluded: int
    num_events: int
    missing: Mapping[str, int]
    outcome_totals: list[float]
    design: Design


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


def find_pure_levels(terms: Sequence[Term], totals: TermTotals, num_records: int, *, is_binomial: bool) -> list[str]:
    """Return the binary terms with a level at which no record has the event or, if binomial, every record has it.

    This is the usual cause of separation, and needs no iteration to find.
    """
    is_binary = (totals.zeros + totals.ones == num_records) & (totals.zeros > 0) & (totals.ones > 0)
    is_pure = (totals.one_events == 0) | ((totals.one_events == totals.ones) & is_binomial)
    # The records outside a category are in other categories, which have their own terms.
    is_plain = np.array([len(term.factors) == 1 and term.factors[0][1] is None for term in terms])
    is_pure |= is_plain & ((totals.zero_events == 0) | ((totals.zero_events == totals.zeros) & is_binomial))
    return [term.name for term, found in zip(terms, is_binary & is_pure, strict=True) if found]


def warn_about_sample(sample: Sample, withhold_below: int, *, has_events: bool, is_binomial: bool) -> list[str]:
    """Return warnings about many excluded records, few events per term and withheld terms."""
    warnings, names = [], sample.design.names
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
