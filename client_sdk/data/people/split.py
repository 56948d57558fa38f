"""Split records by a hash of their keys. This module imports torch only for a PyTorch dataset.

Shape suffixes: N records.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from ....errors import ConfigError
from ...task import no_check
from ..held_out.keys import Keys, mix_keys
from ..held_out.records import can_hash, has_class
from .contents import hash_examples, list_raw_records, list_sources, number_repeats, number_rows, shorten
from .identifiers import Indices, group_by_person, hash_ids

log = logging.getLogger(__name__)

Key = str | int | Callable[[Any], Any] | Iterable[Any]

# Copies and chance duplicates belong in one set. Only a table with few different rows must divide them.
_EQUAL_ROWS_TOGETHER = 16
_TORCH = "torch.utils.data.dataset"
_MAX_CHANCE = 1e-12  # that records which were never split look like a part

_recent_parts: deque[tuple[int, int]] = deque(maxlen=64)  # results of _identify; references would keep the data alive


def split_records(
    data: Any, fractions: Sequence[float] = (0.8, 0.2), *, key: Key | None = None, salt: str = ""
) -> list[Any]:
    """Split records into parts, such as a training set and a held-out set, by a hash of each record's key.

    ::

        rest, test = foedus.split_records(dataset, [0.8, 0.2], key="patient_id")
        train, validation = foedus.split_records(rest, [0.9, 0.1], key="patient_id", salt="validation")

    Unlike with ``random_split``, a record's part depends on no other record. It stays the same when records are added,
    removed or reordered, at every site and outside foedus. The sizes of the parts match ``fractions`` only on average.

    Args:
        data: A map-style PyTorch dataset, a Hugging Face dataset, a data frame, an array, a tensor or a list.
        fractions: The share of each part. They must add up to 1.
        key: The ID of each record's person, in any form of ``TorchTask.person`` or as a sequence with one ID per
            record. Records with equal IDs end in the same part. By default the key is the record's content, or its
            file name in a dataset of torchvision or MONAI, so a corrected record may change parts. A dataset class of
            your own needs a key. If keys repeat, also set the task's ``person``.
        salt: Any name for this split. Splits with different salts are independent, so pass one to split a part again.
            Without a salt or a key, numbers are hashed as float32, which cannot tell long IDs apart.

    Returns:
        The parts in the order of ``fractions``: a ``Subset`` of a PyTorch dataset, and otherwise the type of ``data``.

    Raises:
        ConfigError: The fractions are invalid, the data has no length, a record has no valid key, or the split needs
            a salt.
    """
    if not isinstance(fractions, Sequence) or not all(isinstance(one, int | float) and one >= 0 for one in fractions):
        raise ConfigError(f"split_records got the fractions {fractions!r}", hint="pass a list such as [0.8, 0.2]")
    if not math.isclose(sum(fractions), 1):
        raise ConfigError(f"the fractions {list(fractions)} do not add up to 1", hint="pass a list such as [0.8, 0.2]")
    if not hasattr(data, "__len__") or not hasattr(data, "__getitem__") or isinstance(data, str | dict):
        raise ConfigError(
            f"split_records needs records with a length and an index, but got a {type(data).__name__}",
            hint="pass a dataset, a data frame, an array or a list, and build any DataLoader from the parts",
        )
    if not isinstance(salt, str):
        raise ConfigError(f"split_records got the salt {salt!r}", hint='pass text, as in salt="validation"')
    keys_N = _hash_contents(data, exact=bool(salt)) if key is None else _hash_keys(data, key, exact=bool(salt))
    draws_N = mix_keys(mix_keys(keys_N) ^ hash_ids([str(salt)]) if salt else keys_N) / 2.0**64
    part_N = np.searchsorted(np.cumsum(fractions[:-1]), draws_N, side="right")
    parts = [_select(data, np.flatnonzero(part_N == part)) for part in range(len(fractions))]
    if max(fractions) < 1 and _is_part(data, draws_N):
        _ask_for_salt(
            "split_records got a part of an earlier split with the same keys and salt, so it cannot meet the fractions",
            is_usable=all(len(part) for part, fraction in zip(parts, fractions, strict=True) if fraction),
        )
    for number, part in enumerate(parts):
        if 0 < len(part) < len(data):
            _recent_parts.append(_identify(part, draws_N[part_N == number]))
    return parts


def _identify(data: Any, draws_N: npt.NDArray[np.float64]) -> tuple[int, int]:
    return id(data), hash(draws_N.tobytes())


def _is_part(data: Any, draws_N: npt.NDArray[np.float64]) -> bool:
    """Return whether a recent call returned ``data``, or its draws leave a gap that chance cannot explain."""
    if _identify(data, draws_N) in _recent_parts:
        return True
    draws = np.unique(draws_N)
    if len(draws) < 2:
        return False
    gap = float(np.diff(draws, append=draws[0] + 1).max())
    return len(draws) * (1 - gap) ** (len(draws) - 1) < _MAX_CHANCE


def _ask_for_salt(problem: str, *, is_usable: bool = False) -> None:
    """Refuse a split, or warn if a site may rely on it. Correcting it would move records that were trained on."""
    hint = 'pass this call a salt of its own, as in salt="validation", which gives a new split'
    if not is_usable:
        raise ConfigError(problem, hint=hint)
    log.warning("%s: %s", problem, hint)


def _hash_keys(data: Any, key: Key, *, exact: bool) -> Keys:
    if exact and callable(key) and hasattr(data, "iloc"):
        data = data.astype(object)  # a row of integers and floats would hold only floats
    ids = _read_ids(data, key)
    if len(ids) != len(data):
        raise ConfigError(f"split_records got {len(ids)} keys for {len(data)} records", hint="pass one for each record")
    people = group_by_person(ids)
    return np.append(hash_ids(people.ids), np.uint64(0))[people.person_N]  # the last is for unreadable records


def _read_ids(data: Any, key: Any) -> Sequence[Any]:
    if not callable(key) and not isinstance(key, str | int):
        return list(key)
    if has_class(data, _TORCH, "Dataset"):
        from .columns import read_ids

        return read_ids(data, key)
    try:
        if isinstance(key, str) and (hasattr(data, "columns") or hasattr(data, "column_names")):
            return list(data[key])
        if hasattr(data, "iloc"):
            data = [row for _, row in data.iterrows()] if callable(key) else data.to_numpy(object)
        if callable(key):
            return [key(row) for row in data]
        return [row[key] if hasattr(row, "__getitem__") else getattr(row, str(key)) for row in data]
    except (LookupError, AttributeError, TypeError) as error:  # its message may quote a record
        raise ConfigError(
            f"split_records cannot read a record's key: {type(error).__name__}",
            hint="key is a column of each record, a function of it, or a sequence with one ID per record",
        ) from None


def _hash_contents(data: Any, *, exact: bool) -> Keys:
    if hasattr(data, "iloc"):
        data = data.to_numpy(object).tolist()
    records = list_raw_records(data) or _remove_transforms(data)
    try:
        keys_N = shorten(hash_examples(records, no_check, prepare=_keep_digits if exact else None))
    except (TypeError, ValueError):
        keys_N = shorten(hash_examples(records, no_check, prepare=_spell_out))
    _, first_R, row_N = np.unique(number_rows(data), return_index=True, return_inverse=True)
    blocks_R = number_repeats(keys_N[first_R]) // np.uint64(_EQUAL_ROWS_TOGETHER)
    if not exact and not all(map(_fits_float32, list_sources(records))):
        _check_collisions(records, keys_N, keys_N[first_R][blocks_R > 0])
    return keys_N + blocks_R[row_N]


def _fits_float32(source: Any) -> bool:
    """Return whether a ``TensorDataset`` needs no check for collisions, which would be far slower than its hash."""
    return hasattr(source, "tensors") and all(one.float().to(one.dtype).equal(one) for one in source.tensors)


def _check_collisions(records: Any, keys_N: Keys, divided: Keys) -> None:
    """Ask for a salt if different records share a key that is ``divided`` by position, or the only key."""
    if len(np.unique(keys_N)) == 1:
        divided = keys_N[:1]
    digests = hash_examples(records, no_check, np.flatnonzero(np.isin(keys_N, divided)), _keep_digits)
    if len(np.unique(digests)) > len(np.unique(divided)):
        _ask_for_salt("without a key or a salt, split_records cannot tell apart long numbers that are equal as float32")


def _keep_digits(record: Any) -> Any:
    """Replace a record's numbers by text or digests, which ``hash_record`` does not round."""
    if isinstance(record, float) and record.is_integer():  # one missing value turns a column of integers into floats
        record = int(record)
    if isinstance(record, int | float | str):
        return str(record)
    if is_dataclass(record):
        record = [getattr(record, field.name) for field in fields(record)]
    if isinstance(record, Mapping):
        return {name: _keep_digits(value) for name, value in record.items()}
    if isinstance(record, tuple | list):
        return list(map(_keep_digits, record))
    if hasattr(type(record), "detach"):
        record = (record.double() if record.is_floating_point() else record).numpy(force=True)
    array = np.asarray(record)
    if array.dtype.kind not in "biuf" and not array.ndim:
        return str(_spell_out(record))
    if array.dtype.kind not in "biuf" or not array.ndim or (abs(array.astype("<f8")) >= 2**53).any():
        return _keep_digits(array.tolist())
    return hashlib.sha256(array.astype("<f8").tobytes()).digest()


def _remove_transforms(data: Any) -> Any:
    """Return the stored records. With two transforms of one table, hashing their results would give two splits."""
    if has_class(data, "datasets.arrow_dataset", "Dataset"):
        return data.with_format(None)
    for source in list_sources(data):
        is_stored = isinstance(source, list | tuple | range) or hasattr(source, "shape")
        if not is_stored and (type(source).__module__, type(source).__name__) != (_TORCH, "TensorDataset"):
            raise ConfigError(
                f"split_records needs the key of each record, because a {type(source).__name__} may transform them",
                hint="pass one ID per record, as in key=dataset.paths, or split the list from which it is built",
            )
    return data


def _spell_out(record: Any) -> Any:
    """Replace the dates and missing values of a table's row by their text. Any other record stays as it is."""
    if can_hash(record):
        return record
    if isinstance(record, dict):
        return {name: _spell_out(value) for name, value in record.items()}
    if isinstance(record, tuple | list):
        return list(map(_spell_out, record))
    if isinstance(record, np.ndarray) and record.dtype.kind not in "biuf":
        return _spell_out(record.tolist())
    if str(record) == object.__repr__(record):  # an address
        raise ConfigError(
            f"split_records cannot hash a record that holds a {type(record).__name__}",
            hint='name its ID with key=, as in key="patient_id"',
        )
    return str(record)


def _select(data: Any, indices: Indices) -> Any:
    if hasattr(data, "iloc"):
        return data.iloc[indices]
    if has_class(data, "datasets.arrow_dataset", "Dataset"):
        return data.select(indices)
    if isinstance(data, list | tuple | range):
        return [data[index] for index in indices.tolist()]
    if hasattr(data, "shape"):
        return data[indices]
    from torch.utils.data import Subset

    return Subset(data, indices.tolist())
