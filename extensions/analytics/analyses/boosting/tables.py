"""The tables and warnings of a boosted model."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from ..results import Cell, Heading, Table
from .ensemble import decode_splits
from .growing import Tree
from .outcome import Performance, Sample

MANY_EXCLUDED = 0.1  # the share of records without an outcome that gets a warning


def tabulate_statistics(name: str, title: str, statistics: Mapping[str, Cell]) -> Table:
    """Return a table with one named value per row."""
    headings = (Heading(key="statistic", label="Statistic", format="text"), Heading(key="value", label="Value"))
    return Table(name=name, title=title, headings=headings, rows=tuple(statistics.items()))


def tabulate_importance(trees: Sequence[Tree], predictors: Sequence[str]) -> Table:
    """Return each predictor's share of the total gain and its number of splits, the most important first."""
    codes, gains = np.concatenate([tree.splits for tree in trees]), np.concatenate([tree.gains for tree in trees])
    features = decode_splits(codes[codes > 0])[0]
    shares = np.bincount(features, gains[codes > 0], len(predictors)) / gains.sum()
    rows = zip(predictors, shares.tolist(), np.bincount(features, minlength=len(predictors)).tolist(), strict=True)
    ranked = sorted(rows, key=lambda row: -row[1])
    return Table(
        name="importance",
        title="Feature importance",
        headings=(
            Heading(key="predictor", label="Predictor", format="text"),
            Heading(key="gain", label="Share of gain", format="proportion"),
            Heading(key="splits", label="Splits", format="count"),
        ),
        rows=tuple(ranked),
        notes=(
            "Gain is measured on the training records, and favours predictors with many distinct values.",
            "The exported XGBoost model takes these predictors in the dictionary's units, with booleans as 0 or 1. "
            'Its attribute "categories" lists the levels of each category, in the order of their codes.',
        ),
    )


def list_warnings(
    sample: Sample, performance: Performance | None, constants: Sequence[str], *, is_held_out: bool
) -> tuple[str, ...]:
    """Return the reasons for caution about a model."""
    warnings = []
    if performance is None:
        warnings.append(
            "The performance is unknown, because the test records or their events are too few, or their outcomes "
            "are constant or extreme. Raise test_share, or check the outcome."
        )
    elif not performance.beats_chance:
        warnings.append("The model is not significantly better than chance. Do not use it for predictions.")
    elif not performance.beats_constant:
        warnings.append(
            "The predictions have a larger squared error than predicting the mean outcome for everyone. Use them "
            "only to rank records, or lower num_trees or learning_rate."
        )
    if not is_held_out:
        warnings.append(
            "With test_share = 0 the performance is measured on the training records, so it is far too optimistic."
        )
    if sample.num_excluded > MANY_EXCLUDED * (sample.num_excluded + sample.num_train + sample.num_test):
        warnings.append(f"More than {MANY_EXCLUDED:.0%} of the records have no outcome and were excluded.")
    if constants:
        warnings.append(f"These predictors are empty or constant in the training records: {', '.join(constants)}.")
    return tuple(warnings)
