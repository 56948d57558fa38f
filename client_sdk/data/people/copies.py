"""Find the copies of a record in a dataset, as oversampling makes them. Together they are one privacy unit.

Examples are copies if they come from the same stored row or file, or if they are equal and the task or the site takes
equal rows for copies. Each rule compares only two examples, so no record can regroup the others.

Shape suffixes: N examples, R records.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Literal, TypeAlias

import numpy as np

from ....core.logs import log_event
from ....errors import ConfigError
from ...config.data_rules import EqualRows, get_data_rules
from ..held_out.records import can_hash
from .contents import UNKNOWN, Digests, hash_examples, list_leaves, list_raw_records, number_rows, renumber
from .identifiers import Indices, People, list_members
from .measurements import count_equal_measurements, resemble_copies

log = logging.getLogger(__name__)

RowRule: TypeAlias = EqualRows | Literal["assumed"] | None  # without any, equal rows count as patients

_NUM_PROBES = 16  # examples that show whether a dataset has changed
_NUM_CACHED = 4


def choose_row_rule(declared: EqualRows | None) -> RowRule:
    """Return how to treat the equal rows of a task that has ``declared`` this."""
    if declared == "copies":  # the site's answer may be older than the code that makes them
        return declared
    rules = get_data_rules()
    answer = rules.equal_rows or declared
    if answer is None and rules.assumes_copies:
        return "assumed"
    return answer


@dataclass(frozen=True, slots=True)
class CopyFinder:
    """Groups copies. It keeps the result until the size or a sample of the dataset changes."""

    _found: dict[tuple[bytes, RowRule], People | None] = field(default_factory=dict, repr=False)

    def __call__(self, examples: Any, check: Callable[[], None], rule: RowRule = None) -> People | None:
        """Return the examples of each record, or None if no record has a copy."""
        probes = _probe(examples, check, rule)
        key = hashlib.sha256(number_rows(examples, across_lists=True).tobytes() + probes).digest(), rule
        found = self._found.copy()  # simulated sites share a task between threads
        if key not in found:
            found[key] = _group(examples, check, rule)
            if len(self._found) >= _NUM_CACHED:
                self._found.clear()
            if _probe(examples, check, rule) == probes:  # otherwise files may have vanished, and hidden their copies
                self._found[key] = found[key]
        return found[key]


def count_equal_rows(examples: Any, check: Callable[[], None]) -> int:
    """Return how many records repeat another's measurements without being its proven copy. No named file is opened."""
    return count_equal_measurements(examples, *_hash_records(examples, check))


def has_likely_copies(examples: Any, check: Callable[[], None]) -> bool:
    """Return whether the rows that ``count_equal_rows`` finds look like copies."""
    return resemble_copies(examples, *_hash_records(examples, check))


def _hash_records(examples: Any, check: Callable[[], None]) -> tuple[Indices, Digests]:
    record_N, is_file_N = _number_records(examples, check)
    _, first_R = np.unique(record_N, return_index=True)
    first_R = first_R[~is_file_N[first_R]]
    return first_R, _hash_if_possible(examples, first_R, check)


def find_originals(examples: Any, check: Callable[[], None]) -> Indices:
    """Return, for each example, the position of the first one from the same stored row or file."""
    record_N, _ = _number_records(examples, check)
    return np.unique(record_N, return_index=True)[1][record_N]


def _probe(examples: Any, check: Callable[[], None], rule: RowRule) -> bytes:
    """Return the digests of a few examples, without those that differ from one read to the next."""
    raw = list_raw_records(examples)
    if raw is not None:
        examples = raw
    elif rule in (None, "patients"):  # the contents do not matter
        return b""
    probes = np.linspace(0, len(examples) - 1, min(_NUM_PROBES, len(examples))).astype(np.int64)
    first, second = (_hash_if_possible(examples, probes, check) for _ in range(2))
    if rule == "copies" and len(probes) and (first != second).all():
        raise ConfigError(
            "equal rows are declared to be copies, but cannot be found, because each read of an example gives another",
            hint="name each example's record with the task's person, or oversample with a Subset",
        )
    return np.compress(first == second, first).tobytes()


def _group(examples: Any, check: Callable[[], None], rule: RowRule) -> People | None:
    record_N, _ = _number_records(examples, check)
    if rule in ("copies", "assumed"):
        _, first_R = np.unique(record_N, return_index=True)
        record_N = renumber(_match_equal(_hash_if_possible(examples, first_R, check))[record_N])
    num_records = int(record_N.max(initial=-1)) + 1
    if num_records == len(examples):
        return None
    log_event(
        log,
        "copies_grouped",
        logging.WARNING,
        reason=f"{len(examples)} examples hold only {num_records} records. Under differential privacy a record and its "
        "copies count once, so oversampling has no effect",
        hint="weight the classes in the loss instead; if these are different patients, set equal_rows or person",
    )
    return People(range(num_records), list_members(record_N, num_records), record_N)


def _number_records(examples: Any, check: Callable[[], None]) -> tuple[Indices, Any]:
    """Number the stored rows and files behind the examples. Also mark the examples that name a file."""
    rows_N = number_rows(examples, across_lists=True)
    raw = list_raw_records(examples)
    if not raw:
        return rows_N, np.zeros(len(rows_N), bool)
    is_file_N = np.array([any(map(_is_file_name, list_leaves(record))) for record in raw])
    files = np.flatnonzero(is_file_N)
    rows_N[files] = rows_N[files[_match_equal(_hash_if_possible(raw, files, check))]]
    return renumber(rows_N), is_file_N


def _match_equal(digests_N: Digests) -> Indices:
    """Return the position of the first digest that equals each. An unreadable example equals no other."""
    _, first, content_N = np.unique(digests_N, return_index=True, return_inverse=True)
    return np.where(digests_N == UNKNOWN, np.arange(len(digests_N)), first[content_N])


def _is_file_name(value: Any) -> bool:
    return hasattr(value, "__fspath__") or (isinstance(value, str) and os.path.isfile(value))  # noqa: PTH113  (Path raises for long text)


def _hash_if_possible(examples: Any, indices: Indices, check: Callable[[], None]) -> Digests:
    """Hash the examples. One with a value that cannot be compared must not affect the others."""
    with suppress(TypeError, ValueError):
        return hash_examples(examples, check, indices)
    return hash_examples(examples, check, indices, _unpack)


def _unpack(value: Any, depth: int = 4) -> Any:
    """Return a value that ``hash_record`` accepts, with the attributes of any object such as a graph or a date."""
    if can_hash(value):
        return value
    leaves = []
    for leaf in list_leaves(value):
        if can_hash(leaf):
            leaves.append(leaf)
        elif depth:  # objects may refer to each other
            with suppress(Exception):  # not every object offers its state
                leaves.append(_unpack(leaf.__reduce_ex__(2)[1:3], depth - 1))
    return leaves
