"""Detect held-out records that a site trains on, or has trained on earlier in a run.

The check reads a bounded sample of each set, and allows for rows that are equal by chance. For people and for known
copies, it uses the complete comparison of privacy accounting.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, field, replace
from itertools import islice
from pathlib import Path
from typing import Any, Protocol, runtime_checkable

import numpy as np

from ....core.files import private_folder, write_private
from ....core.recency import mark_newest, sort_oldest_first
from ....errors import StoreError
from .records import find_raw_records, hash_record, measure_record, resolve_subsets
from .seed import split_seed

log = logging.getLogger(__name__)

MAX_RECORDS, MAX_BYTES, MAX_SECONDS = 4096, 128 << 20, 5.0  # read from each set
MAX_REMEMBERED = 4 * MAX_RECORDS
MAX_RUNS = 32  # whose history a site keeps
_NUM_PROBES = 4  # held-out records that show whether the set has changed
_NUM_ANCHORS = 8
_MIN_MATCHES, _MIN_SHARE, _MIN_DEVIATIONS = 5, 0.05, 4.0


@runtime_checkable
class RecordsTask(Protocol):
    """A task whose two sets can be checked for overlap."""

    def open_records(self, *, held_out: bool) -> Any:
        """Return the held-out or the training records as a sequence, or None if there are none."""
        ...

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Return a digest of the held-out set, or "" if it shares a record or a person with the training set."""
        ...


@dataclass(slots=True)
class SplitHistory:
    """The checks of one run at one site.

    Attributes:
        held_out: A digest of the held-out set that was checked last.
        trained: Short digests of the training records that the checks have read.
        anchors: If the training set is a ``Subset``, the digests of a few records by their index in its dataset.
        trained_indices: The training indices in the dataset that has these anchors, as a hexadecimal bit mask.
        overlaps: Whether a check has found an overlap.
    """

    held_out: str = ""
    trained: list[str] = field(default_factory=list, repr=False)
    anchors: dict[str, str] = field(default_factory=dict, repr=False)
    trained_indices: str = field(default="0", repr=False)
    overlaps: bool = False


@contextmanager
def keep_history(path: Path | None) -> Iterator[SplitHistory | None]:
    """Yield the history in a file, and store any change. A missing or damaged file gives an empty history."""
    if path is None:
        yield None
        return
    history = SplitHistory()
    with suppress(OSError, ValueError, TypeError):
        history = SplitHistory(**json.loads(path.read_bytes()))
    before = replace(history)
    yield history
    if history != before:
        with suppress(OSError, StoreError):  # a diagnostic must not cost an evaluation that was charged for
            kept = sort_oldest_first(private_folder(path.parent).iterdir())
            for old in kept[:-MAX_RUNS]:
                old.unlink()
            write_private(path, json.dumps(asdict(history)))
            mark_newest(path, kept)


def check_overlap(task: object, history: SplitHistory, check: Callable[[], None], *, has_copies: bool = False) -> bool:
    """Update ``history`` if the held-out set has changed, and return whether the run has evaluated trained records.

    ``check`` is called before each record, and raises to cancel. An error of the task's code only skips the comparison.
    ``has_copies`` says that equal rows are one record.
    """
    already_found = history.overlaps
    if already_found or not isinstance(task, RecordsTask):
        return already_found
    cancelled: list[Exception] = []

    def check_and_note() -> None:
        try:
            check()
        except Exception as error:
            cancelled.append(error)
            raise

    try:
        with split_seed():
            _compare(task, history, check_and_note, has_copies)
    except Exception as error:
        if cancelled:
            raise
        log.info("the held-out set could not be compared with the training set: %s", type(error).__name__)
    if history.overlaps:
        log.warning("some held-out records are, or were, in the training set, so the metrics are too optimistic")
    return history.overlaps


def has_same_held_out(task: object, history: SplitHistory) -> bool:
    """Return whether a task's held-out set is the one that a run has evaluated last."""
    if not history.held_out or not isinstance(task, RecordsTask):
        return False
    with split_seed():
        return digest_set(task.open_records(held_out=True)) == history.held_out


def sets_overlap(training: Any, held_out: Any) -> bool:
    """Return whether the bounded check finds held-out records in a training set. Either set may be None."""
    history = SplitHistory()
    if held_out is not None and len(held_out):
        _compare_sets(training, held_out, history, lambda: None)
    return history.overlaps


def digest_set(records: Any, check: Callable[[], None] = lambda: None) -> str:
    """Return a digest of a set's size and of a few of its records."""
    return "" if records is None else "/".join([str(len(records)), *islice(_sample(records, check), _NUM_PROBES)])


def _compare(task: RecordsTask, history: SplitHistory, check: Callable[[], None], has_copies: bool) -> None:
    held_out = task.open_records(held_out=True)
    if held_out is None or not len(held_out) or (digest := digest_set(held_out, check)) == history.held_out:
        return
    history.held_out, training = digest, task.open_records(held_out=False)
    if training is not None and (has_copies or getattr(task, "privacy_unit", "") == "person"):
        history.overlaps = not task.fingerprint_split(check)
    if not history.overlaps:
        _compare_sets(training, held_out, history, check)


def _compare_sets(training: Any, held_out: Any, history: SplitHistory, check: Callable[[], None]) -> None:
    if training is None or not len(training):
        return
    if _compare_indices(training, held_out, history):
        history.overlaps = True
        return
    trained = list(_sample(training, check))
    known = set(trained).union(history.trained)
    matches = [digest in known for digest in _sample(held_out, check)]
    history.overlaps = _exceeds_chance(matches, trained, len(known), len(training))
    history.trained = list(dict.fromkeys(trained + history.trained))[:MAX_REMEMBERED]


def _compare_indices(training: Any, held_out: Any, history: SplitHistory) -> bool:
    """Compare subsets of one dataset, which may have been built twice or appended to, without reading them all."""
    (source, indices), (training_source, training_indices) = resolve_subsets(held_out), resolve_subsets(training)
    if source is training_source and not set(indices).isdisjoint(training_indices):
        return True
    if training_source is training or source is held_out:
        return False
    known = int(history.trained_indices, 16) if _has_anchors(training_source, history.anchors) else 0
    known |= _to_mask(training_indices)
    history.trained_indices = f"{known:x}"
    spread = training_indices[:: -(-len(training_indices) // _NUM_ANCHORS)]
    history.anchors = {str(int(index)): _digest_at(training_source, int(index)) for index in spread}
    return bool(known & _to_mask(indices)) and _has_anchors(source, history.anchors)


def _has_anchors(dataset: Any, anchors: Mapping[str, str]) -> bool:
    if len(set(anchors.values())) < 2:
        return False
    return all(int(at) < len(dataset) and _digest_at(dataset, int(at)) == digest for at, digest in anchors.items())


def _digest_at(dataset: Any, index: int) -> str:
    raw = find_raw_records(dataset)
    with suppress(Exception), split_seed():  # so that augmentation is the same in every read
        return hash_record((dataset if raw is None else raw)[index])[:8].hex()
    return ""


def _to_mask(indices: Sequence[int]) -> int:
    return int.from_bytes(np.packbits(np.bincount(np.asarray(indices)) > 0, bitorder="little").tobytes(), "little")


def _exceeds_chance(matches: Sequence[bool], trained: Sequence[str], num_known: int, num_training: int) -> bool:
    """Return whether more held-out records match than the duplicates within the training sample explain."""
    if not matches or not trained:
        return False
    size, found = len(matches), sum(matches)
    counts = Counter(trained)
    duplicated = (sum(count for count in counts.values() if count > 1) + 1) / (len(trained) + 2)
    chance = min(1.0, duplicated * num_known / len(counts))
    excess, deviation = found - chance * size, math.sqrt(chance * (1 - chance) * size * (1 + size / len(trained)))
    return (
        found >= min(_MIN_MATCHES, size // 2 + 1)
        and excess > _MIN_DEVIATIONS * deviation
        and excess / size > _MIN_SHARE * len(trained) / num_training
    )


def _sample(records: Any, check: Callable[[], None]) -> Iterator[str]:
    """Yield the digests of records in a fixed random order, within the limits. Unreadable records are skipped."""
    source, indices = resolve_subsets(records)
    raw, deadline, total = find_raw_records(source), time.monotonic() + MAX_SECONDS, 0
    positions = np.random.default_rng(0).choice(len(records), min(len(records), MAX_RECORDS), replace=False).tolist()
    for count, position in enumerate(positions):
        if count >= _NUM_PROBES and (total > MAX_BYTES or time.monotonic() > deadline):
            return
        check()
        try:
            digest, size = measure_record(records[position] if raw is None else raw[indices[position]])
        except Exception:  # noqa: BLE001, S112  (a task's own code may raise anything)
            continue
        total += size
        yield digest[:8].hex()
