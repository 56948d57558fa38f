"""Turn the summed counts of a summary's column into statistics, with suppression or with intervals for the noise.

A ``block`` has one column per group. Its first row counts the missing values, and the others are the counts of the
categories or the bounded sums of a number. Shape suffixes: G groups, L categories.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from ..method import Context, Floats
from .groups import list_levels
from .moments import estimate_moments
from .noise import MISFIT_NOTE, Value, estimate_count, estimate_share
from .suppression import add_totals, choose_withheld
from .table_one import Described

_USELESS_SHARE_WIDTH = 0.2
_SOME_MISSING, _MANY_MISSING = 0.1, 0.5


def get_range(name: str, context: Context) -> tuple[float, float]:
    """Return the range that bounds a number's sensitivity. Raise ``ValueError`` if it has none."""
    limits = context.variables[name].range
    if limits is None or not math.isfinite(limits[1] - limits[0]):
        raise ValueError(f"with [noise], the number {name!r} needs a finite range = [low, high] in [dictionary]")
    return limits


def describe_exact(
    name: str,
    sizes_G: Floats,
    block: Floats,
    statistics: list[dict[str, Value]] | None,
    num_shown: int,
    context: Context,
) -> Described:
    """Describe a column for all groups together and then for each, up to ``num_shown`` sets of records.

    ``statistics`` has those of a number for each set. They are withheld together with the number of values.
    """
    table = add_totals(block[1:] if statistics is None else (sizes_G - block[0])[None, :])
    withheld = choose_withheld(table, context.withhold_below)
    described = Described(name, context.variables[name])
    for position, group in enumerate(range(-1, num_shown - 1)):  # the totals are the table's last column
        total, is_hidden = table[-1, group], withheld[-1, group] or (statistics is not None and withheld[0, group])
        num_missing = block[0].sum() if group < 0 else block[0, group]
        values = {"n": Value(int(total)), "missing": Value(int(num_missing))} | (
            statistics[position] if statistics else {}
        )
        for statistic, value in values.items():
            described.add(None, statistic, Value() if is_hidden else value)
        for row, category in enumerate(() if statistics else list_levels(name, context)):
            count = Value() if withheld[row, group] else Value(int(table[row, group]))
            described.add(category, "count", count)
            share = Value() if is_hidden or count.value is None else estimate_share(count.value, total, 0.0, 1)
            described.add(category, "proportion", share)
    return described


def describe_noisy(
    name: str, sizes_G: Floats, block: Floats, members: Sequence[list[int]], deviation: float, context: Context
) -> Described:
    """Describe a column for each list of groups in ``members``. ``deviation`` is the noise's σ per count."""
    described = Described(name, context.variables[name])
    for groups in members:
        sums, spread = block[:, groups].sum(axis=1), deviation * math.sqrt(len(groups))
        described.add(None, "missing", estimate_count(sums[0], spread))
        if described.variable.type == "number":
            count = sizes_G[groups].sum() - sums[0]
            described.add(None, "n", estimate_count(count, spread * math.sqrt(2)))
            mean, sd = estimate_moments(count, sums[1:], spread, get_range(name, context))
            described.add(None, "mean", mean)
            described.add(None, "sd", sd)
            continue
        counts_L = sums[1:]
        described.add(None, "n", estimate_count(counts_L.sum(), spread * math.sqrt(len(counts_L))))
        for category, count in zip(list_levels(name, context), counts_L, strict=True):
            described.add(category, "count", estimate_count(count, spread))
            described.add(category, "proportion", estimate_share(count, counts_L.sum(), spread, len(counts_L)))
    return described


def list_notes(columns: Sequence[Described], deviation: float, context: Context) -> list[str]:
    """Return the footnotes of the table."""
    notes = ["Statistics and percentages are of the records that have a value."]
    if deviation:
        notes.append(
            f"Each count has noise with a standard deviation of {deviation:.2g}, so totals may not add up. "
            "Brackets are 95% intervals for the value of the pooled records, not of the population."
        )
        return notes
    if withheld := [one.column for one in columns if _has_withheld_counts(one)]:
        notes.append(
            f"Results from fewer than {context.withhold_below} records are withheld, as are results that would give "
            f"them away, even large ones. To see them for {', '.join(withheld)}, merge rare categories or groups, or "
            "lower withhold_below. Numbers of missing values are not withheld for being small."
        )
    if skewed := [one.column for one in columns if _needs_median(one)]:
        notes.append(
            f"The SD of {', '.join(skewed)} exceeds the mean. If the values are skewed, list the column in medians."
        )
    return notes


def _has_withheld_counts(one: Described) -> bool:
    counts = (values for (_, name), values in one.values.items() if name in ("n", "count"))
    return any(value.value is None for values in counts for value in values)


def _needs_median(one: Described) -> bool:
    if one.variable.type != "number" or (None, "median") in one.values:
        return False
    mean, spread = (one.values[None, name][0].value for name in ("mean", "sd"))
    return mean is not None and spread is not None and 0 < mean < spread


def warn_imprecise(columns: Sequence[Described]) -> list[str]:
    """Return warnings that name the columns whose noisy statistics are of little use in some group."""
    imprecise: dict[str, list[str]] = {"means": [], "SDs": [], "percentages": []}
    for one in columns:
        if one.variable.type == "number":
            means, spreads = one.values[None, "mean"], one.values[None, "sd"]
            # A mean is judged against the SD, or against its own size if the SD is lost in the noise.
            scale = spreads[0].low or 0.0
            if any(mean.width > max(scale, abs(mean.value or 0.0) / 10) for mean in means):
                imprecise["means"].append(one.column)
            if any(spread.width > (spread.value or 0.0) for spread in spreads):
                imprecise["SDs"].append(one.column)
        else:
            shares = (share for (_, name), values in one.values.items() if name == "proportion" for share in values)
            if any(share.width > _USELESS_SHARE_WIDTH for share in shares):
                imprecise["percentages"].append(one.column)
    return [
        f"The noise makes some {kind} of {', '.join(names)} too uncertain to use. Use fewer columns or groups, "
        f"{'' if kind == 'percentages' else 'narrower ranges, '}or less noise."
        for kind, names in imprecise.items()
        if names
    ]


def warn_clipped(columns: Sequence[Described]) -> list[str]:
    """Return a warning for each column that noise bounds by its range, although sites check only its single rows."""
    warnings = []
    for one in columns:
        if one.variable.combine == "sum" and (limits := one.variable.range):
            warnings.append(
                f"Each person's total of {one.column} is clipped to its range of {limits[0]:g} to {limits[1]:g}. "
                "Unless the range covers the totals as well as single rows, the mean and the SD are biased."
            )
    return warnings


def warn_missing(columns: Sequence[Described], size: Value) -> list[str]:
    """Return warnings that name the columns in which many values are missing, or with noise may not fit."""
    names, doubtful = [], []
    for one in columns:
        missing = one.values[None, "missing"][0]
        fewest = missing.value if missing.low is None else missing.low
        if fewest and fewest > _MANY_MISSING * (size.value or 0):
            names.append(one.column)
        if missing.low is not None and _is_doubtful(missing, size, one.variable.optional):
            doubtful.append(f"{one.column} ({min(1, (missing.value or 0) / max(size.value or 0, 1)):.0%})")
    warnings = [f"Most records have no value for {', '.join(names)}."] if names else []
    if doubtful:
        warnings.append(f"Many records have no usable value for {', '.join(doubtful)}. {MISFIT_NOTE}")
    return warnings


def _is_doubtful(missing: Value, size: Value, is_optional: bool) -> bool:
    """Return whether a noisy number of missing values is large enough to be a site with another unit or codes."""
    count = missing.value or 0
    if count <= missing.width:  # about four deviations of the noise
        return False
    if is_optional:
        return count > _MANY_MISSING * (size.value or 0)
    return count > _SOME_MISSING * (size.value or 0)
