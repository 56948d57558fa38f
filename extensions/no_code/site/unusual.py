"""Find the values of a file that a tabular model cannot score well. Shape suffixes: R rows."""

from __future__ import annotations

from typing import Any

import numpy as np
import numpy.typing as npt

from ....algorithms.scaling.comparison import compare_columns
from ....algorithms.scaling.histograms import encode_rows
from ....columns.cells import find_present
from ....errors import ConfigError
from ..preprocessing import MAX_DEVIATIONS, Categorical, Numeric

MIN_CLIPPED = 3  # one or two patients may have extreme values
MIN_KNOWN = 10  # the expected number of values in frequent categories
MIN_DISTINCT = 10  # fewer values may be a grid, or a narrow band of patients
MIN_DEVIATIONS = 2.5  # a plan's ``ranges`` span two scales on either side, wherever the values lie in them
MIN_RATIO = 8  # of the model's centre to a file's large values; glucose in mmol/L instead of mg/dL gives about 10
_ACCEPT = "If the values are right, add --accept-columns (accept_columns=True in Python)"


def describe_unusual(
    feature: Numeric | Categorical, values_R: npt.NDArray[Any], rows_R: npt.NDArray[Any], *, is_accepted: bool
) -> str:
    """Return a warning about a feature's unusual values, or "".

    Raises:
        ConfigError: The column as a whole differs from the training data, unless it ``is_accepted``.
    """
    found = np.flatnonzero(feature.find_unusual(values_R))
    if not is_accepted:
        present_R = values_R[find_present(values_R)]
        if isinstance(feature, Numeric):
            _require_unit(feature, present_R, len(found))
        else:
            _require_categories(feature, present_R, len(found))
    if not len(found):
        return ""
    problem = (
        f"are clipped to {feature.centre:.4g} ± {MAX_DEVIATIONS * feature.scale:.4g}; check the units"
        if isinstance(feature, Numeric)
        else "are categories that were rare or absent in training"
    )
    first = f"{str(values_R[found[0]])[:60]!r} in row {rows_R[found[0]]}"
    return f"{len(found)} of {len(values_R)} values of {feature.column!r}, first {first}, {problem}"


def _require_unit(feature: Numeric, values_R: npt.NDArray[Any], num_clipped: int) -> None:
    differs = num_clipped >= MIN_CLIPPED and 2 * num_clipped > len(values_R)
    if len(np.unique(values_R)) >= MIN_DISTINCT:  # a smaller unit is not clipped
        is_far = abs(np.median(values_R) - feature.centre) > MIN_DEVIATIONS * feature.scale
        differs |= is_far and bool(compare_columns(encode_rows(values_R[:, None]), [feature.centre, feature.scale]))
    if differs or _is_near_zero(feature, values_R):
        name, expected = feature.column, f"{feature.centre:.4g} ± {feature.scale:.4g}"
        raise ConfigError(
            f"{name!r} has the median {np.median(values_R):.4g}, but the model expects {expected}",
            hint=f"convert it to the unit of the training data, as with --rename raw={name} --derive "
            f"'{name}=raw/1000', or read a code as missing with --missing {name}:CODE. {_ACCEPT}",
        )


def _is_near_zero(feature: Numeric, values_R: npt.NDArray[Any]) -> bool:
    """Find a smaller unit in a wide column, whose centre is only a few scales from zero."""
    if feature.centre == 2 * feature.scale:  # a plan's range from zero says nothing about the usual size
        return False
    sizes_R = np.abs(values_R[values_R != 0])  # zeros are the same in every unit
    return len(sizes_R) >= MIN_DISTINCT and bool(MIN_RATIO * np.quantile(sizes_R, 0.95) < feature.centre)


def _require_categories(feature: Categorical, values_R: npt.NDArray[Any], num_unknown: int) -> None:
    """In a column of diagnoses, most categories were rare in training too, so the limit follows their share."""
    missing = feature.shares.get(-1, 0.0)
    known = min(1.0, (sum(feature.shares.values()) - missing) / max(1 - missing, 1e-4))
    expected = known * len(values_R)
    if expected >= MIN_KNOWN and len(values_R) - num_unknown < known * expected / 2:
        name, first = feature.column, str(values_R[feature.find_unusual(values_R)][0])[:60]
        raise ConfigError(
            f"{num_unknown} of {len(values_R)} values of {name!r}, such as {first!r}, are categories that were rare or "
            "absent in training",
            hint=f"spell them as in the training data with --replace {name}:OLD=NEW, or read a new category as "
            f"missing with --missing {name}:NEW. {_ACCEPT}",
        )
