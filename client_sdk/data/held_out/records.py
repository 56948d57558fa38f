"""Digests of records, of any type that a dataset returns. This module does not import torch."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np

# The attribute in which a library's dataset keeps its records before any transform, often as file names.
_RAW_RECORDS = {
    ("monai.data.dataset", "Dataset"): "data",
    ("torchvision.datasets.folder", "DatasetFolder"): "samples",
    ("torchvision.datasets.cifar", "CIFAR10"): "data",
    ("torchvision.datasets.mnist", "MNIST"): "data",
}


def hash_record(value: Any) -> bytes:
    """Return the SHA-256 of the content only, so that containers and dtypes do not make equal records differ.

    Raises:
        TypeError, ValueError: the record holds a value that cannot be compared.
    """
    return measure_record(value)[0]


def can_hash(value: Any) -> bool:
    """Return whether ``hash_record`` accepts a value."""
    with suppress(TypeError, ValueError):
        return bool(hash_record(value))
    return False


def measure_record(value: Any) -> tuple[bytes, int]:
    """Return the result of ``hash_record``, and the number of bytes that it covers."""
    if hasattr(type(value), "detach"):
        value = value.detach().cpu().float().numpy()
    elif is_dataclass(value):
        value = [getattr(value, field.name) for field in fields(value)]
    elif isinstance(value, Mapping):
        value = [value[key] for key in sorted(value)]
    elif hasattr(value, "__fspath__"):
        value = str(value)
    if isinstance(value, tuple | list) and not all(isinstance(item, int | float) for item in value):
        digests, sizes = zip(*map(measure_record, value), strict=True)
        return hashlib.sha256(b"".join(digests)).digest(), sum(sizes)
    is_text = value is None or isinstance(value, str | bytes)
    content = repr(value).encode() if is_text else np.asarray(value, np.float32).tobytes()
    return hashlib.sha256(content).digest(), len(content)


def resolve_subsets(examples: Any) -> tuple[Any, Sequence[int]]:
    """Return the dataset behind any number of ``Subset`` objects, and the indices of the examples in it."""
    if not has_class(examples, "torch.utils.data.dataset", "Subset"):
        return examples, range(len(examples))
    source, indices = resolve_subsets(examples.dataset)
    own = examples.indices
    return source, [indices[index] for index in (own.tolist() if hasattr(own, "tolist") else own)]


def find_raw_records(dataset: Any) -> Any:
    """Return a library dataset's records before their transforms, or None if it does not expose them."""
    for kind in _list_classes(dataset):
        records = getattr(dataset, _RAW_RECORDS[kind], None) if kind in _RAW_RECORDS else None
        # Plain numbers may be positions in the dataset's own arrays.
        if records is not None and len(records) == len(dataset) > 0 and not isinstance(records[0], int | np.integer):
            return records
    return None


def has_class(value: object, module: str, name: str) -> bool:
    """Return whether a value is an instance of a library's class, without importing the library."""
    return (module, name) in _list_classes(value)


def _list_classes(value: object) -> list[tuple[str, str]]:
    return [(kind.__module__, kind.__name__) for kind in type(value).__mro__]
