"""Detection of differencing attacks on queries without noise.

Running a query with and without one site reveals that site's result. So does any linear combination of sums in which
almost all sites cancel.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterable
from fractions import Fraction

from ...errors import Objection
from ..evaluation import LAYOUT_DIGEST
from ..secagg.abort import AbortCode, Rejection
from ..secagg.client.state import SiteState, Stage, Step
from ..secagg.parameters.descriptor import Noise, SessionDescriptor

Cohort = frozenset[bytes]
ANY_DATA = "any data"  # the scope of a result that cannot be attributed to a table


def find_scoped_risk(cohort: Cohort, scopes: Collection[frozenset[Cohort]], fewest: int) -> str:
    """Apply ``find_differencing_risk`` to the cohorts of each table or column, and to all of them together.

    The latter alone would pass a cohort that has been used on other data.
    """
    for answered in dict.fromkeys([*scopes, frozenset[Cohort]().union(*scopes)]):
        risk = find_differencing_risk(cohort, answered, fewest)
        if risk:
            return risk
    return ""


def find_differencing_risk(cohort: Cohort, answered: Collection[Cohort], fewest: int = 3) -> str:
    """Return why an exact sum over ``cohort`` is unsafe after the earlier sums, or "" if it is safe.

    Two cohorts must be equal or differ in at least ``fewest`` sites, and no linear combination of all cohorts may
    isolate one or two sites. This applies across different queries, because every result includes a record count.

    Args:
        cohort: The sites in the new sum.
        answered: Cohorts of the earlier sums without noise that may have been unmasked.
        fewest: Minimum symmetric difference: 3, or more if some of those sites may collude with the server.
    """
    if cohort in answered:
        return ""
    for before in sorted(answered, key=lambda other: (len(cohort ^ other), len(other))):
        count = len(cohort ^ before)
        if count < fewest:
            return (
                f"this query's {len(cohort)} sites differ by {count} from the {len(before)} of an earlier query, "
                f"expected at least {fewest}: subtracting the results would expose the sites that differ"
            )
    if can_isolate_sites([*answered, cohort]):
        return (
            f"combined with {len(answered)} earlier results, an exact result over these {len(cohort)} sites would "
            "expose one or two of the sites"
        )
    return ""


def can_isolate_sites(cohorts: Collection[Cohort]) -> bool:
    """Return whether a linear combination of the cohorts' sums covers only one or two sites.

    Sites that always appear together share one column of the membership matrix. A vector is in the row space exactly if
    it is orthogonal to the kernel. So one column can be isolated if its entries in a kernel basis are all 0, and two
    columns can if their entries are proportional.
    """
    sites = frozenset[bytes]().union(*cohorts)
    sizes = Counter(tuple(int(site in cohort) for cohort in cohorts) for site in sites)
    columns = list(sizes)
    directions = []
    for column, entries in zip(columns, _kernel_entries(columns), strict=True):
        leading = next((entry for entry in entries if entry), None)
        if leading is None:
            if sizes[column] < 3:
                return True
        elif sizes[column] == 1:
            directions.append(tuple(entry / leading for entry in entries))
    return len(set(directions)) < len(directions)


def _kernel_entries(columns: list[tuple[int, ...]]) -> Iterable[list[Fraction]]:
    """Yield, for each column of a matrix, its entries in a basis of the kernel."""
    rows, pivots = _row_reduce([[Fraction(entry) for entry in row] for row in zip(*columns, strict=True)])
    free = [index for index in range(len(columns)) if index not in pivots]
    for index in range(len(columns)):
        if index in pivots:
            yield [-rows[pivots.index(index)][other] for other in free]
        else:
            yield [Fraction(index == other) for other in free]


def _row_reduce(rows: list[list[Fraction]]) -> tuple[list[list[Fraction]], list[int]]:
    """Run Gauss-Jordan elimination, and return the non-zero reduced rows and their pivot columns."""
    reduced: list[list[Fraction]] = []
    pivots: list[int] = []
    for row in rows:
        for other, pivot in zip(reduced, pivots, strict=True):
            if factor := row[pivot]:
                row = [a - factor * b for a, b in zip(row, other, strict=True)]
        pivot = next((index for index, entry in enumerate(row) if entry), -1)
        if pivot < 0:
            continue
        row = [entry / row[pivot] for entry in row]
        reduced = [[a - other[pivot] * new for a, new in zip(other, row, strict=True)] for other in reduced]
        reduced.append(row)
        pivots.append(pivot)
    return reduced, pivots


def guard_against_differencing(step: Step, check: Callable[[Cohort], Objection | None]) -> Step:
    """Pass a site's protocol step through, or abort an exact query's session if ``check`` objects to its cohort.

    Apply this to every step before storing its state. The cohort is checked before the site masks its answer, and again
    when it acknowledges the survivors, because sites can drop out in between.
    """
    state = step.state
    cohorts = {Stage.DELIVERED: state.dealers, Stage.ACKED: state.survivors}
    if state.stage not in cohorts or not _is_exact_query(state.descriptor):
        return step
    objection = check(frozenset(cohorts[state.stage]))
    if objection is None:
        return step
    refusal = Rejection(AbortCode.POLICY, str(objection), objections=(objection,))
    return Step(state.to_aborted(refusal), refusal=refusal)


def find_exposed_cohort(state: SiteState) -> Cohort | None:
    """Return the cohort to record once the site has acknowledged an exact sum, which may then be unmasked."""
    exact = _is_exact_query(state.descriptor)
    return frozenset(state.survivors) if exact and state.stage in (Stage.ACKED, Stage.REVEALED) else None


def _is_exact_query(session: SessionDescriptor) -> bool:
    """Return whether the session sums a query's integers (``whole``) without noise."""
    # Pooled evaluation is exempt: each round evaluates another model, and its cohort changes with every dropout.
    return session.whole and session.noise is Noise.NONE and session.layout_digest != LAYOUT_DIGEST
