"""Check that a held-out set shares no record and no person with a training set. This module does not import torch."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from typing import Any

import numpy as np

from ....core.logs import log_event
from ..held_out.keys import Keys, SplitDigest
from ..held_out.records import measure_record, resolve_subsets
from .contents import UNKNOWN, Digests, hash_examples, number_repeats, reading_alike, shorten
from .copies import RowRule, find_originals
from .identifiers import People, hash_ids

log = logging.getLogger(__name__)

NO_RECORDS = hashlib.sha256().hexdigest()  # the digest of a held-out set that is empty or unreadable
_MAX_CHANCE_BYTES = 256  # larger records that are equal may be one record, unless they are declared to be patients


def fingerprint_records(training: Any, held_out: Any, check: Callable[[], None], rule: RowRule = None) -> str:
    """Return the SHA-256 of the held-out set, or "" if it shares a record with the training set.

    Every example is compared by content. Subsets of one dataset are also compared by index, which finds an overlap
    that random augmentation would hide. ``check`` is called before each example. An example that cannot be read
    is left out, since it counts as zero in DP-SGD and in private evaluation.

    Raises:
        TypeError: an example holds a value that cannot be compared.
    """
    (training_source, training_indices), (source, indices) = resolve_subsets(training), resolve_subsets(held_out)
    if training_source is source and not set(indices).isdisjoint(training_indices):
        return ""
    contents = _drop_unknown(hash_examples(held_out, check))
    digest = hashlib.sha256(np.unique(contents).tobytes()).hexdigest()
    if not len(contents):
        return digest
    trained = hash_examples(training, check)
    keys = shorten(_drop_unknown(trained)), shorten(contents)
    if rule == "patients":  # a proven copy is no second patient
        trained = trained[np.unique(find_originals(training, check))]
    records = shorten(np.concatenate([_drop_unknown(trained), contents]))
    if rule not in ("copies", "assumed") and np.isin(*keys).any():
        keys = _number_equal_rows(training, held_out, check, rule) or keys
    if np.isin(*keys).any():
        return ""
    return SplitDigest.of(digest, *keys, records)


def fingerprint_held_out(training: People, held_out: People, contents: Digests) -> str:
    """Return the SHA-256 of the held-out people, or log a warning and return "" if one is also trained on.

    Equal examples of different people are no overlap. The digests of the held-out examples, ``contents``, keep a reader
    of the ledger from confirming a guess of the IDs.
    """
    if shared := len(set(training.ids).intersection(held_out.ids)):
        reason = f"{shared} of {len(held_out)} held-out people also have training examples"
        if log.hasHandlers():
            log_event(log, "people_in_both_sets", logging.WARNING, reason=reason, hint="split the data by person")
        else:  # as in a script that calls simulate(): Python's fallback handler would print the event's name alone
            log.warning("%s: split the data by person", reason)
        return ""
    ids = repr(sorted(map(repr, held_out.ids))).encode()
    digest = hashlib.sha256(ids + np.sort(_drop_unknown(contents)).tobytes()).hexdigest()
    return SplitDigest.of(digest, hash_ids(training.ids), hash_ids(held_out.ids), names_people=True)


def _drop_unknown(digests: Digests) -> Digests:
    return np.compress(digests != UNKNOWN, digests)


def _number_equal_rows(
    training: Any, held_out: Any, check: Callable[[], None], rule: RowRule
) -> tuple[Keys, Keys] | None:
    """If both sets select from one table of short rows, return keys that tell its patients with equal rows apart."""
    (training_source, training_indices), (source, indices) = resolve_subsets(training), resolve_subsets(held_out)
    if training_source is training or source is held_out:
        return None
    with reading_alike(source) as read:
        if rule != "patients" and any(measure_record(read(index))[1] > _MAX_CHANCE_BYTES for index in indices):
            return None
    digests = hash_examples(source, check)
    if training_source is not source and not np.array_equal(digests, hash_examples(training_source, check)):
        return None
    keys = shorten(digests)
    keys = (keys + number_repeats(keys))[find_originals(source, check)]
    return keys[np.asarray(training_indices, np.int64)], keys[np.asarray(indices, np.int64)]
