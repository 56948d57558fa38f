"""Split a site's records for training and testing, choose the objective, and evaluate the predictions."""

from __future__ import annotations

import math
from collections.abc import Generator
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from .....errors import AnalysisFailed
from ..discrimination import NUM_COUNTS, Z_95, count_risks, evaluate_risks
from ..method import Floats, Request, Sums
from ..results import Cell, Figure, Table
from .ensemble import Objective

Rows = npt.NDArray[np.intp]
GOLDEN_RATIO = (1 + math.sqrt(5)) / 2
OUTCOME_VALUES = (4, 2)  # the counts and reals of ``sum_outcomes``
MIN_SCALE = 1e-12  # below this, the resolution of a masked sum would matter


@dataclass(frozen=True, slots=True, kw_only=True)
class Sample:
    """The records of all sites.

    Attributes:
        objective: The loss that suits their outcome.
        num_train, num_test: The number of training and of test records.
        num_excluded: The number of records without an outcome.
        effective_size: The number of training records, or of those in the rarer class if the outcome is binary.
    """

    objective: Objective
    num_train: int
    num_test: int
    num_excluded: int
    effective_size: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Performance:
    """The evaluation of a model.

    Attributes:
        statistics: Its scores by name.
        beats_chance: Whether it is significantly better than chance.
        beats_constant: Whether its squared error is below that of the best constant prediction.
        tables, figures: Its ROC and calibration curves.
    """

    statistics: dict[str, Cell]
    beats_chance: bool
    beats_constant: bool
    tables: tuple[Table, ...] = ()
    figures: tuple[Figure, ...] = ()


def split_rows(outcomes: Floats, test_share: float) -> tuple[Rows, Rows]:
    """Return the training and the test rows among those with an outcome.

    Multiples of the golden ratio spread the test rows evenly without a period, even over a sorted table.
    """
    rows = np.flatnonzero(np.isfinite(outcomes))
    is_test = (rows + 1) * GOLDEN_RATIO % 1 < test_share
    return rows[~is_test], rows[is_test]


def sum_outcomes(outcomes: Floats, train: Rows, test: Rows, centre: float) -> Sums:
    """Return a site's part of the stage "outcome"."""
    is_known = np.isfinite(outcomes)
    num_non_binary = np.count_nonzero(is_known & (outcomes != 0) & (outcomes != 1))
    deviations = outcomes[train] - centre
    return Sums(
        counts=np.array([len(train), len(test), np.count_nonzero(~is_known), num_non_binary]),
        reals=np.array([deviations.sum(), np.abs(deviations).sum()]),
    )


def request_sample(name: str, min_records: int) -> Generator[Request, Sums, Sample]:
    """Count the records, and choose the logistic loss if every outcome is 0 or 1."""
    sums = yield Objective(False, 0.0).to_request("outcome")
    num_train, num_test, num_excluded, num_non_binary = sums.counts.tolist()
    if num_train < 2 * min_records:
        raise AnalysisFailed(
            f"fewer than {2 * min_records} training records have a value of {name}",
            hint="check how the outcome is coded, or add sites",
        )
    _check_range(sums, name)
    total = float(sums.reals[0])
    if num_non_binary:
        sums = yield Objective(False, total / num_train).to_request("outcome")
        _check_range(sums, name)
        size, objective = num_train, Objective(False, total / num_train, float(sums.reals[1]) / num_train)
        if objective.scale < MIN_SCALE * max(abs(objective.centre), 1):
            raise AnalysisFailed(f"the outcome {name} hardly varies", hint="check its coding, or use a smaller unit")
    else:
        if (size := round(min(total, num_train - total))) < min_records:
            raise AnalysisFailed(
                f"the outcome {name} varies too little: fewer than {min_records} training records are in one class",
                hint="check how the outcome is coded, or add sites",
            )
        objective = Objective(True, math.log(total / (num_train - total)))
    return Sample(
        objective=objective, num_train=num_train, num_test=num_test, num_excluded=num_excluded, effective_size=size
    )


def count_error_values(objective: Objective) -> tuple[int, int]:
    """Return the number of counts and of reals of ``sum_errors``."""
    return (NUM_COUNTS, 0) if objective.is_binary else (1, 5)


def sum_errors(predicted: Floats, outcomes: Floats, objective: Objective) -> Sums:
    """Return a site's part of the stage "evaluation"."""
    if objective.is_binary:
        return Sums(counts=count_risks(predicted, outcomes))
    errors, deviations = (outcomes - predicted) / objective.scale, (outcomes - objective.centre) / objective.scale
    terms = (errors**2, np.abs(errors), deviations, deviations**2, (deviations**2 - errors**2) ** 2)
    return Sums(counts=np.array([len(outcomes)]), reals=np.array([term.sum() for term in terms]))


def name_records(*, is_held_out: bool) -> str:
    """Return the name of the evaluated records, for titles."""
    return "held-out test records" if is_held_out else "the training records"


def evaluate_errors(sums: Sums, objective: Objective, withhold_below: int, *, is_held_out: bool) -> Performance | None:
    """Return the performance, or None if the records are too few or too uniform to measure it."""
    if not objective.is_binary:
        return _evaluate_numbers(sums, objective.scale, withhold_below)
    if not (risks := evaluate_risks(sums.counts, withhold_below, is_held_out=is_held_out)):
        return None
    statistics: dict[str, Cell] = {
        "AUC": risks.auc,
        "AUC, 95% CI low": risks.auc_low,
        "AUC, 95% CI high": risks.auc_high,
        "Brier score": risks.brier,
        "Events evaluated": risks.num_events,
    }
    prevalence, subject = risks.num_events / risks.num_records, name_records(is_held_out=is_held_out)
    return Performance(
        statistics=statistics,
        beats_chance=risks.auc_low > 0.5,
        beats_constant=risks.brier < prevalence * (1 - prevalence),
        tables=tuple(one.model_copy(update={"title": f"{one.title}, on {subject}"}) for one in risks.tables),
        figures=tuple(one.model_copy(update={"title": f"{one.title}, on {subject}"}) for one in risks.figures),
    )


def _evaluate_numbers(sums: Sums, scale: float, withhold_below: int) -> Performance | None:
    if (num_records := int(sums.counts[0])) < max(withhold_below, 2):
        return None
    squared_error, absolute_error, mean, mean_square, squared_gain = (sums.reals / num_records).tolist()
    if not (variance := mean_square - mean**2) > 1e-12:
        return None
    # A paired test against predicting the mean of the training records.
    gain = mean_square - squared_error
    standard_error = math.sqrt(max(squared_gain - gain**2, 0) / (num_records - 1))
    statistics: dict[str, Cell] = {
        "R²": 1 - squared_error / variance,
        "Root mean squared error": scale * math.sqrt(squared_error),
        "Mean absolute error": scale * absolute_error,
    }
    return Performance(
        statistics=statistics, beats_chance=gain > Z_95 * standard_error, beats_constant=squared_error < variance
    )


def _check_range(sums: Sums, name: str) -> None:
    if np.isnan(sums.reals).any():
        raise AnalysisFailed(
            f"the sums overflow, because a value of {name} is too large",
            hint="use a larger unit, or exclude impossible values with a range in the dictionary",
        )
