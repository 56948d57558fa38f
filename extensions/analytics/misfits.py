"""Noisy counts of the records whose values do not fit a query's data dictionary.

Sites treat such values as missing, so these counts are how an analyst learns of a wrong unit or code. Each is a profile
that is summed, noised and charged with the query's other statistics.
"""

from __future__ import annotations

from dataclasses import replace

from .answer import TWO_SIDED_95_PERCENT, Answer, Answers, Estimate, estimate
from .query import MISFIT_EDGE, Profile, Query

CHECK_HINT = "each site can list them with 'foedus site data check'"
_LABELS = [f"[-inf, {MISFIT_EDGE:g})", f"[{MISFIT_EDGE:g}, inf)", "#0"]
_SIGNIFICANT = 4.0  # deviations of the noise above which a count is taken as real


def make_misfit_count(column: str) -> Profile:
    """Return the profile that counts a column's missing, misfitting and valid values."""
    return Profile(kind="profile", column=column, edges=(MISFIT_EDGE,))


def add_misfit_counts(query: Query) -> Query:
    """Add a count for each defined column that a noisy query's statistics read. The query's ε does not change."""
    if query.noise is None or not query.dictionary or query.analyses:
        return query
    if any(isinstance(one, Profile) and one.counts_misfits for one in query.questions):
        return query
    # A profile already reports how many cells are missing.
    asked = {_fold(one.column) for one in query.questions if not isinstance(one, Profile)}
    counts = [make_misfit_count(name) for name in query.dictionary if _fold(name) in asked]
    return query.model_copy(update={"questions": (*query.questions, *counts)})


def read_misfit_counts(answers: Answers) -> Answers:
    """Move the results of ``add_misfit_counts`` to ``Answers.misfits``, and warn of those that are not just noise."""
    statistics, misfits, warnings = [], [], []
    for answer in answers.answers:
        if answer.kind != "profile" or [one.label for one in answer.estimates[1:]] != _LABELS:
            statistics.append(answer)
            continue
        deviation = max(map(_find_deviation, answer.estimates))
        count = answer.estimates[1].value
        if count is None:
            misfits.append(Estimate(answer.column, None, None, None))
        else:
            misfits.append(estimate(answer.column, count, deviation=deviation, least=0.0))
        warnings += _list_warnings(answer, deviation)
    return replace(answers, answers=tuple(statistics), misfits=tuple(misfits), warnings=tuple(warnings))


def describe_misfits(column: str, count: float, total: float) -> str:
    """State a noisy count of misfitting records."""
    share = count / max(total, count)
    return f"{column!r} does not fit the data dictionary in about {count:.0f} records ({share:.0%})"


def _list_warnings(answer: Answer, deviation: float) -> list[str]:
    missing, misfits, *present = (one.value or 0.0 for one in answer.estimates)
    total = missing + misfits + sum(present)
    if misfits > _SIGNIFICANT * deviation:
        return [
            f"{describe_misfits(answer.column, misfits, total)}. They count as missing, so its statistics may be "
            f"biased. A site may use another unit or other codes; {CHECK_HINT}"
        ]
    if missing > max(_SIGNIFICANT * deviation, total / 2):
        return [f"most records have no value for {answer.column!r}"]
    return []


def _find_deviation(count: Estimate) -> float:
    return ((count.high or 0.0) - (count.value or 0.0)) / TWO_SIDED_95_PERCENT


def _fold(name: str) -> str:
    return "".join(filter(str.isalnum, name.casefold()))
