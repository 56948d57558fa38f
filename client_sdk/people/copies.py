"""Find the copies of a record in a dataset, as oversampling makes them. Together they are one privacy unit.

Examples are copies if they come from the same stored row. Equal examples from different rows may be different
patients, so they are copies only if they agree in too many measurements for that to be chance.

Shape suffixes: N examples, R stored rows, D distinct contents, S sampled contents, F values of an example.
"""

from __future__ import annotations

import hashlib
import logging
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, fields, is_dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from ...core.logs import log_event
from ..held_out.records import can_hash
from .contents import UNKNOWN, Digests, hash_examples, list_raw_records, number_rows, reading_alike, renumber
from .identifiers import Indices, People, list_members

log = logging.getLogger(__name__)

_NUM_PROBES = 16  # examples that show whether a dataset has changed
_NUM_CACHED = 4
_NUM_SAMPLED = 512  # distinct examples, from which the frequency of each value is estimated
_NUM_VALUES = 1024  # compared in each example
_MAX_CATEGORIES = 16  # a column with more values is a measurement
_MIN_DISTINCT = 0.95  # the share of different examples that their measurements must tell apart
_MIN_UNCOPIED = 0.1  # the share of contents that must have the fewest repeats
_MARGIN_BITS, _MIN_MARGIN_BITS = 16, 6


@dataclass(frozen=True, slots=True)
class CopyFinder:
    """Groups copies. It reads every example once, and again when the size or a sample of the dataset changes."""

    _found: dict[bytes, People | None] = field(default_factory=dict, repr=False)

    def __call__(self, examples: Any, check: Callable[[], None]) -> People | None:
        """Return the examples of each record, or None if no record has a copy."""
        rows_N = number_rows(examples)
        key = hashlib.sha256(rows_N.tobytes() + _probe(examples, check)).digest()
        found = self._found.copy()  # simulated sites share a task between threads
        if key not in found:
            found[key] = _group(examples, rows_N, check)
            if len(self._found) >= _NUM_CACHED:
                self._found.clear()
            self._found[key] = found[key]
        return found[key]


def find_equal_by_copying(examples: Any, indices_N: Indices, digests_N: Digests) -> Indices:
    """Return, for each of the examples at ``indices_N``, the position of the first that it is a copy of, or its own."""
    contents_D, first_D, content_N, counts_D = np.unique(
        digests_N, return_index=True, return_inverse=True, return_counts=True
    )
    repeated = np.flatnonzero((counts_D > 1) & (contents_D != UNKNOWN))
    own_N = np.arange(len(digests_N))
    if not len(repeated):
        return own_N
    if np.mean(counts_D == counts_D.min()) < _MIN_UNCOPIED:  # many patients share few rows, such as encoded diagnoses
        return own_N
    is_copied_D = np.zeros(len(counts_D), bool)
    with reading_alike(examples) as read:
        # The order of the digests is random, and does not depend on that of the examples.
        sample_SF = np.stack([_list_numbers(read(index)) for index in indices_N[first_D[:_NUM_SAMPLED]].tolist()])
        is_measured_F = _find_measurements(sample_SF)
        if not is_measured_F.any():
            return own_N
        sample_SF = sample_SF[:, is_measured_F]
        for content in repeated.tolist():
            values_F = _list_numbers(read(int(indices_N[first_D[content]])))[is_measured_F]
            margin = max(_MIN_MARGIN_BITS, _MARGIN_BITS / (counts_D[content] - 1))  # each further match is evidence
            is_copied_D[content] = _count_bits(values_F, sample_SF) >= math.log2(len(counts_D)) + margin
    return np.where(is_copied_D[content_N], first_D[content_N], own_N)


def _probe(examples: Any, check: Callable[[], None]) -> bytes:
    """Return the digests of a few examples, without those that differ from one read to the next."""
    raw = list_raw_records(examples)
    if raw is not None:
        examples = raw
    probes = np.linspace(0, len(examples) - 1, min(_NUM_PROBES, len(examples))).astype(np.int64)
    first, second = (_hash_if_possible(examples, probes, check) for _ in range(2))
    return np.compress(first == second, first).tobytes()


def _group(examples: Any, rows_N: Indices, check: Callable[[], None]) -> People | None:
    _, first_R = np.unique(rows_N, return_index=True)
    files = _list_file_records(examples)
    if files is None:
        record_R = find_equal_by_copying(examples, first_R, _hash_if_possible(examples, first_R, check))
    else:
        record_R = np.unique(_hash_if_possible(files, first_R, check), return_inverse=True)[1]
    record_N = renumber(record_R[rows_N])
    num_records = int(record_N.max(initial=-1)) + 1
    if num_records == len(examples):
        return None
    log_event(
        log,
        "copies_grouped",
        logging.WARNING,
        reason=f"{len(examples)} examples hold only {num_records} records. Under differential privacy a record and its "
        "copies count once, so oversampling has no effect",
        hint="weight the classes in the loss instead; if these are different patients, set the task's person",
    )
    return People(range(num_records), list_members(record_N, num_records), record_N)


def _list_file_records(examples: Any) -> list[Any] | None:
    """Return each example's file names and label if a library's dataset exposes them, so that no file is opened."""
    records = list_raw_records(examples)
    if not records:
        return None
    if all(any(map(_is_file_name, _list_leaves(record))) for record in records):
        return records
    return None


def _is_file_name(value: Any) -> bool:
    return hasattr(value, "__fspath__") or (isinstance(value, str) and os.path.isfile(value))  # noqa: PTH113  (Path raises for long text)


def _hash_if_possible(examples: Any, indices: Indices, check: Callable[[], None]) -> Digests:
    """Hash the examples. One with a value that cannot be compared must not affect the others."""
    with suppress(TypeError, ValueError):
        return hash_examples(examples, check, indices)
    return hash_examples(examples, check, indices, lambda example: list(filter(can_hash, _list_leaves(example))))


def _list_leaves(value: Any) -> Iterator[Any]:
    if is_dataclass(value):
        value = [getattr(value, one.name) for one in fields(value)]
    elif isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, tuple | list):
        for item in value:
            yield from _list_leaves(item)
    else:
        yield value


def _list_numbers(example: Any) -> npt.NDArray[np.float32]:
    """Return evenly spaced real numbers and pixels, padded with NaN. Different patients can share tokens and codes."""
    parts = [np.empty(0, np.float32)]
    for leaf in _list_leaves(example):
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


def _find_measurements(sample_SF: npt.NDArray[np.float32]) -> npt.NDArray[np.bool_]:
    """Mark the columns with many different values, unless different examples often agree in all of them."""
    num_values_F = 1 + (np.diff(np.sort(sample_SF, axis=0), axis=0) > 0).sum(axis=0)
    is_measured_F: npt.NDArray[np.bool_] = num_values_F > _MAX_CATEGORIES
    num_distinct = len({row.tobytes() for row in sample_SF[:, is_measured_F]})
    return is_measured_F & (num_distinct >= _MIN_DISTINCT * len(sample_SF))


def _count_bits(values_F: npt.NDArray[np.float32], sample_SF: npt.NDArray[np.float32]) -> float:
    """Estimate how improbable it is that another patient has all of an example's measurements."""
    frequency_F = np.maximum(1, (sample_SF == values_F).sum(axis=0)) / len(sample_SF)
    is_known_F = ~np.isnan(values_F) & (values_F != 0)  # 0 often means missing
    return float(-np.log2(frequency_F[is_known_F]).sum())
