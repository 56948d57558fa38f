"""Where a dataset's examples come from, and the digests of their contents. This module does not import torch.

Shape suffixes: N examples.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from ....core.memory import is_out_of_memory
from ...training.examples import read_example
from ..held_out.records import find_raw_records, has_class, hash_record
from ..held_out.seed import reseed, split_seed
from .identifiers import Indices

Digests = npt.NDArray[np.void]

UNKNOWN = np.void(bytes(32))  # the digest of an example that cannot be read

_TORCH = "torch.utils.data.dataset"
_ROWS_AT_ONCE = 4096
_SHORT_ROW = 512  # values; a longer row costs more in hashing than in calls
_MAX_KNOWN_BLOCKS = 256  # about a million rows, or 32 MB

_known_blocks: dict[Hashable, bytes] = {}  # the rows' digests, by the shapes and digests of a block of rows


def locate_examples(examples: Any) -> tuple[list[Any], Indices, Indices]:
    """Look through selections and concatenations. Return the datasets behind them, and each example's number and index.

    A dataset that wraps another one row by row can expose it as ``source_rows``.
    """
    sources: dict[int, tuple[int, Any]] = {}

    def locate(dataset: Any) -> Indices:
        with suppress(TypeError, ValueError, IndexError, AttributeError):  # a subclass may use other kinds of index
            places = look_inside(dataset)
            if places is not None and len(places) == len(dataset):
                return places
        number, _ = sources.setdefault(id(dataset), (len(sources), dataset))
        return np.stack([np.full(len(dataset), number), np.arange(len(dataset))], axis=1)

    def look_inside(dataset: Any) -> Indices | None:
        if has_class(dataset, _TORCH, "Subset"):
            return locate(dataset.dataset)[np.asarray(dataset.indices, np.int64)]
        if has_class(dataset, _TORCH, "ConcatDataset"):
            return np.concatenate([locate(part) for part in dataset.datasets])
        if hasattr(type(dataset), "source_rows"):
            return locate(dataset.source_rows)
        return None

    places = locate(examples)
    return [source for _, source in sources.values()], places[:, 0], places[:, 1]


def number_rows(examples: Any, *, across_lists: bool = False) -> Indices:
    """Number the stored rows behind the examples in order of appearance.

    With ``across_lists``, an object in two lists is one row. The parts of ``split_records`` were fixed without that.
    """
    sources, source_N, index_N = locate_examples(examples)
    rows_N, start = np.zeros(len(index_N), np.int64), 0
    for number, source in enumerate(sources):
        own = source_N == number
        stored = _list_stored_rows(source)
        if across_lists and _holds_objects(source):
            rows_N[own] = -stored[index_N[own]]
        else:
            rows_N[own] = start + renumber(stored)[index_N[own]]
        start += len(source)
    return renumber(rows_N)


def renumber(labels_N: Indices) -> Indices:
    """Number the distinct labels in order of appearance."""
    _, first, inverse_N = np.unique(labels_N, return_index=True, return_inverse=True)
    return np.argsort(np.argsort(first))[inverse_N]


def list_sources(examples: Any) -> list[Any]:
    """Return the datasets from which a dataset selects or concatenates its examples, or else that dataset."""
    return locate_examples(examples)[0]


def list_raw_records(examples: Any) -> list[Any] | None:
    """Return each example before its transforms, such as its file name and label, if a library's dataset has that."""
    sources, source_N, index_N = locate_examples(examples)
    raw = [find_raw_records(source) for source in sources]
    if any(one is None for one in raw):
        return None
    return [raw[source][index] for source, index in zip(source_N.tolist(), index_N.tolist(), strict=True)]


def _list_stored_rows(dataset: Any) -> Indices:
    """Return a number for each row of a dataset, which two rows share only if they are stored once."""
    if has_class(dataset, "datasets.arrow_dataset", "Dataset") and dataset._indices is not None:  # after select()
        return np.array(dataset._indices.column(0), np.int64)
    if not _holds_objects(dataset):
        return np.arange(len(dataset))
    return np.fromiter(map(id, dataset), np.int64, len(dataset))


def _holds_objects(dataset: Any) -> bool:
    """Return whether a dataset is a list whose items have an identity. Python shares equal numbers and texts."""
    if not isinstance(dataset, list | tuple) or not dataset:
        return False
    with suppress(Exception):  # a subclass may load its items, and the first may be unreadable
        return not isinstance(dataset[0], int | float | str | bytes)
    return True


def hash_examples(
    examples: Any,
    check: Callable[[], None],
    indices: Iterable[int] | None = None,
    prepare: Callable[[Any], Any] | None = None,
) -> Digests:
    """Return the result of ``hash_record`` for all examples or those at ``indices``, or else ``UNKNOWN``.

    Raises:
        TypeError, ValueError: An example, after ``prepare``, holds a value that cannot be compared.
    """
    chosen = np.arange(len(examples)) if indices is None else np.fromiter(indices, np.int64)
    source, rows = examples, chosen
    while _is_plain(source, "Subset") and _is_plain(source.dataset, "Subset", "TensorDataset"):
        source, rows = source.dataset, np.asarray(source.indices, np.int64)[rows]
    if prepare is None and _is_plain(source, "TensorDataset"):
        with suppress(IndexError, RuntimeError, TypeError):  # one example at a time finds the ones that fail
            return _hash_tensors(source.tensors, rows, check)
    digests = bytearray()
    with reading_alike(examples) as read:
        for index in chosen.tolist():
            check()
            example = read(index)
            if example is None:
                digests += UNKNOWN.tobytes()
            elif prepare is None:
                digests += hash_record(example)
            else:
                digests += hash_record(prepare(example))
    return np.frombuffer(digests, "V32")


@contextmanager
def reading_alike(examples: Any) -> Iterator[Callable[[int], Any]]:
    """Yield a function that reads an example, with the same random augmentation for each, or returns None."""
    is_stored = isinstance(examples, list | tuple | np.ndarray)

    def read(index: int) -> Any:
        if not is_stored:
            reseed()
        try:
            return read_example(examples, index)
        except Exception as error:
            if is_out_of_memory(error):
                raise
            return None

    with split_seed():
        yield read


def list_leaves(value: Any) -> Iterator[Any]:
    """Yield the values in an example's nested containers."""
    if is_dataclass(value):
        value = [getattr(value, one.name) for one in fields(value)]
    elif isinstance(value, Mapping):
        value = list(value.values())
    if isinstance(value, tuple | list):
        for item in value:
            yield from list_leaves(item)
    else:
        yield value


def shorten(digests_N: Digests) -> npt.NDArray[np.uint64]:
    """Return the first 64 bits of each digest."""
    return np.ascontiguousarray(digests_N).view("<u8")[::4].copy()


def number_repeats(keys_N: npt.NDArray[np.uint64]) -> npt.NDArray[np.uint64]:
    """Return how many earlier keys equal each key."""
    order = np.argsort(keys_N, kind="stable")
    repeats_N = np.empty(len(keys_N), np.uint64)
    repeats_N[order] = np.arange(len(keys_N)) - np.searchsorted(keys_N[order], keys_N[order])
    return repeats_N


def _is_plain(dataset: Any, *names: str) -> bool:
    return type(dataset).__module__ == _TORCH and type(dataset).__name__ in names


def _hash_tensors(tensors: Any, rows: Indices, check: Callable[[], None]) -> Digests:
    """Return the same digests as ``hash_record`` for rows of a ``TensorDataset``, without a tensor for each."""
    digests = bytearray()
    step = max(1, min(_ROWS_AT_ONCE, (1 << 24) * len(tensors[0]) // max(1, sum(one.numel() for one in tensors))))
    for start in range(0, len(rows), step):
        check()
        part = rows[start : start + step].tolist()
        fields = [one[part].detach().cpu().float().reshape(len(part), -1).contiguous().numpy() for one in tensors]
        digests += _recall_rows(fields)
    return np.frombuffer(digests, "V32")


def _recall_rows(fields: list[npt.NDArray[np.float32]]) -> bytes:
    """Cache ``_hash_rows`` for short rows. A site loads its table several times per round, and splits it each time."""
    if sum(field.shape[1] for field in fields) > _SHORT_ROW:
        return _hash_rows(fields)
    key = tuple((field.shape, hashlib.sha256(field.reshape(-1).data).digest()) for field in fields)
    digests = _known_blocks.get(key)
    if digests is None:
        digests = _hash_rows(fields)
        if len(_known_blocks) >= _MAX_KNOWN_BLOCKS:
            _known_blocks.clear()
        _known_blocks[key] = digests
    return digests


def _hash_rows(fields: list[npt.NDArray[np.float32]]) -> bytes:
    sha256 = hashlib.sha256
    rows = zip(*fields, strict=True)
    return b"".join(sha256(b"".join([sha256(field).digest() for field in row])).digest() for row in rows)
