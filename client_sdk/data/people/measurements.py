"""Estimate whether examples are equal in real-valued measurements, which different patients rarely are.

The estimate prompts a question and gives its default answer.

Shape suffixes: N examples, D distinct contents, S sampled contents, F values of an example.
"""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

import numpy as np
import numpy.typing as npt

from .contents import UNKNOWN, Digests, list_leaves, reading_alike
from .identifiers import Indices

_NUM_SAMPLED = 512  # distinct examples, from which the frequency of each value is estimated
_NUM_VALUES = 1024  # compared in each example
_MAX_CATEGORIES = 16  # a column with more values is a measurement
_MIN_DISTINCT = 0.95  # the share of different examples that their measurements must tell apart
_MIN_DISTINCT_TO_ASK = 0.5
_MIN_COPIED = 0.9  # the share of the equal rows that must look like copies
_MARGIN_BITS, _MIN_MARGIN_BITS = 16, 6


def count_equal_measurements(examples: Any, indices_N: Indices, digests_N: Digests) -> int:
    """Return how many of the examples at ``indices_N`` equal an earlier one, or 0 if they hold no measurements."""
    is_known_N = digests_N != UNKNOWN
    _, first_D = np.unique(digests_N[is_known_N], return_index=True)
    num_equal = int(is_known_N.sum()) - len(first_D)
    if not num_equal:
        return 0
    sample_SF = _read_sample(examples, indices_N[is_known_N][first_D])
    max_categories = min(_MAX_CATEGORIES, max(2, len(sample_SF) // 2))  # a small site has few values in any column
    if not _find_measurements(sample_SF, max_categories, _MIN_DISTINCT_TO_ASK).any():
        return 0
    return num_equal


def resemble_copies(examples: Any, indices_N: Indices, digests_N: Digests) -> bool:
    """Return whether the equal examples look like oversampling or double entries, rather than imputed values."""
    is_known_N = digests_N != UNKNOWN
    _, first_D, counts_D = np.unique(digests_N[is_known_N], return_index=True, return_counts=True)
    indices_D = indices_N[is_known_N][first_D]
    repeats = counts_D[counts_D > 1] - 1
    if not len(repeats) or repeats.max() > max(2, repeats.sum() / 2):  # one frequent row is a placeholder
        return False
    sample_SF = _read_sample(examples, np.r_[indices_D[counts_D > 1][: _NUM_SAMPLED // 2], indices_D[counts_D == 1]])
    sample_SF = sample_SF[:, _find_measurements(sample_SF, _MAX_CATEGORIES, _MIN_DISTINCT)]
    repeats = repeats[: _NUM_SAMPLED // 2]
    num_copies = 0
    for position, num_repeats in enumerate(repeats):
        values_F = sample_SF[position]
        is_equal_SF = np.delete(sample_SF == values_F, position, axis=0)
        if is_equal_SF.all(axis=1).any():  # another patient has the same measurements
            continue
        is_own_F = is_equal_SF[: len(repeats) - 1].sum(axis=0) <= len(repeats) / 4  # the others are filled in
        margin = max(_MIN_MARGIN_BITS, _MARGIN_BITS / num_repeats)
        if _count_bits(values_F[is_own_F], sample_SF[:, is_own_F]) >= math.log2(len(counts_D)) + margin:
            num_copies += num_repeats
    return bool(num_copies >= _MIN_COPIED * repeats.sum())


def _read_sample(examples: Any, indices_D: Indices) -> npt.NDArray[np.float32]:
    """Read the first of these examples. They come in the order of their digests, which is random."""
    with reading_alike(examples) as read:
        return np.stack([_list_numbers(read(index)) for index in indices_D[:_NUM_SAMPLED].tolist()])


def _list_numbers(example: Any) -> npt.NDArray[np.float32]:
    """Return evenly spaced real numbers and pixels, padded with NaN. Different patients can share tokens and codes."""
    parts = [np.empty(0, np.float32)]
    for leaf in list_leaves(example):
        with suppress(TypeError, ValueError, RuntimeError):
            if hasattr(type(leaf), "detach") and leaf.is_floating_point():
                leaf = leaf.detach().cpu().float()
            values = np.asarray(leaf)
            if values.dtype.kind == "f" or values.dtype == np.uint8:
                parts.append(values.ravel().astype(np.float32))
    joined = np.concatenate(parts)
    if len(joined) > _NUM_VALUES:
        return joined[np.linspace(0, len(joined) - 1, _NUM_VALUES).astype(np.int64)]
    return np.pad(joined, (0, _NUM_VALUES - len(joined)), constant_values=np.nan)


def _find_measurements(
    sample_SF: npt.NDArray[np.float32], max_categories: int, min_distinct: float
) -> npt.NDArray[np.bool_]:
    """Mark the columns with many different values, unless different examples often agree in all of them."""
    num_values_F = 1 + (np.diff(np.sort(sample_SF, axis=0), axis=0) > 0).sum(axis=0)
    is_measured_F: npt.NDArray[np.bool_] = num_values_F > max_categories
    num_distinct = len({row.tobytes() for row in sample_SF[:, is_measured_F]})
    return is_measured_F & (num_distinct >= min_distinct * len(sample_SF))


def _count_bits(values_F: npt.NDArray[np.float32], sample_SF: npt.NDArray[np.float32]) -> float:
    """Estimate how improbable it is that another patient has all of an example's measurements."""
    frequency_F = np.maximum(1, (sample_SF == values_F).sum(axis=0)) / len(sample_SF)
    is_known_F = ~np.isnan(values_F) & (values_F != 0)  # 0 often means missing
    return float(-np.log2(frequency_F[is_known_F]).sum())
