"""Split records by a hash of their keys. This module imports torch only for a PyTorch dataset.

Shape suffixes: N records.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from ...errors import ConfigError
from ..held_out.keys import mix_keys
from ..held_out.records import can_hash, has_class
from ..task import no_check
from .contents import hash_examples, list_raw_records, list_sources, number_repeats, number_rows, shorten
from .identifiers import Indices, group_by_person, hash_ids

Key = str | int | Callable[[Any], Any] | Iterable[Any]

# Copies and chance duplicates belong in one set. Only a table with few different rows must divide them.
_EQUAL_ROWS_TOGETHER = 16
_TORCH = "torch.utils.data.dataset"


def split_records(data: Any, fractions: Sequence[float] = (0.8, 0.2), *, key: Key | None = None) -> list[Any]:
    """Split records into parts, such as a training set and a held-out set, by a hash of each record's key.

    ::

        train, test = foedus.split_records(dataset, [0.8, 0.2], key="patient_id")

    Unlike with ``random_split``, a record's part depends on no other record, as differential privacy requires. It stays
    the same when records are added, removed or reordered, at every site and outside foedus. The sizes of the parts
    match ``fractions`` only on average.

    Args:
        data: A map-style PyTorch dataset, a Hugging Face dataset, a data frame, an array, a tensor or a list.
        fractions: The share of each part. They must add up to 1.
        key: The ID of each record's person, in any form of ``TorchTask.person`` or as a sequence with one ID per
            record. Records with equal IDs end in the same part. By default the key is the record's content, or its
            file name in a dataset of torchvision or MONAI, so a corrected record may change parts. A dataset class of
            your own needs a key.

    Returns:
        The parts in the order of ``fractions``: a ``Subset`` of a PyTorch dataset, and otherwise the type of ``data``.

    Raises:
        ConfigError: The fractions are invalid, the data has no length, or a record has no valid key.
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
    keys_N = _hash_contents(data) if key is None else _hash_keys(data, key)
    part_N = np.searchsorted(np.cumsum(fractions[:-1]), mix_keys(keys_N) / 2.0**64, side="right")
    return [_select(data, np.flatnonzero(part_N == part)) for part in range(len(fractions))]


def _hash_keys(data: Any, key: Key) -> npt.NDArray[np.uint64]:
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


def _hash_contents(data: Any) -> npt.NDArray[np.uint64]:
    if hasattr(data, "iloc"):
        data = data.to_numpy(object).tolist()
    records = list_raw_records(data) or _remove_transforms(data)
    try:
        keys_N = shorten(hash_examples(records, no_check))
    except (TypeError, ValueError):
        keys_N = shorten(hash_examples(records, no_check, prepare=_spell_out))
    _, first_R, row_N = np.unique(number_rows(data), return_index=True, return_inverse=True)
    blocks_R = number_repeats(keys_N[first_R]) // np.uint64(_EQUAL_ROWS_TOGETHER)
    return keys_N + blocks_R[row_N]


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
