"""Make the unseeded split functions of PyTorch, scikit-learn and Hugging Face Datasets compatible with DP.

These functions cut a permutation at fixed sizes. With a public seed, removing one record moves many others between the
sets. Even with a secret seed, another record takes its place, which doubles the sensitivity. At a site, each record
therefore gets its part from a secret draw of its own, so the sizes are met only on average.
"""

from __future__ import annotations

import hashlib
import logging
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from functools import wraps
from inspect import signature
from types import ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt

from ...core.logs import log_event

log = logging.getLogger(__name__)

Indices = npt.NDArray[np.int64]

_SHARE_STEPS = 20  # shares are taken for multiples of 5% where possible, so that they stay the same as a table grows

_secret: ContextVar[bytes | None] = ContextVar("foedus_split_secret", default=None)
_replaced: ContextVar[list[str] | None] = ContextVar("foedus_replaced_splits", default=None)
_process_secret: bytes | None = None
_wrapped: set[str] = set()
_positional: set[str] = set()  # the functions that have split by position at a site, and have not been reported


def get_split_secret() -> bytes | None:
    """Return the site's secret. It is None outside a site, and empty at one that keeps the splits of a public seed."""
    secret = _secret.get()
    if secret is None:
        return _process_secret
    return secret


def set_split_secret(secret: bytes | None) -> None:
    """Set the secret of a process that works for a single site."""
    global _process_secret  # a task's own threads do not inherit a context variable
    _process_secret = secret


@contextmanager
def use_split_secret(secret: bytes) -> Iterator[None]:
    """Set the secret within the block, for a site that may share its process with others."""
    token = _secret.set(secret)
    try:
        yield
    finally:
        _secret.reset(token)


@contextmanager
def secret_splits() -> Iterator[list[str]]:
    """At a site, make the split functions use its secret within the block. The global generators must be seeded.

    Yields a list that receives the name of each function whose split was replaced.
    """
    for module in _SPLITTERS:
        wrap_splitter(module)
    replaced: list[str] = []
    token = _replaced.set(replaced)
    try:
        yield replaced
    finally:
        _replaced.reset(token)


def wrap_splitter(module_name: str) -> None:
    """At a site, wrap the split function of a module that has been imported, if it has one."""
    if module_name not in _SPLITTERS or module_name in _wrapped or get_split_secret() is None:
        return
    owner_name, name, divide = _SPLITTERS[module_name]
    owner = sys.modules.get(module_name)
    if owner_name:
        owner = getattr(owner, owner_name, None)
    original = getattr(owner, name, None)
    if original is None:  # the module is not imported yet
        return

    @wraps(original)
    def split(*args: Any, **kwargs: Any) -> Any:
        if _replaced.get() is None or get_split_secret() is None:
            return original(*args, **kwargs)
        return divide(original, *args, **kwargs)

    _wrapped.add(module_name)
    setattr(owner, name, split)
    for module in list(sys.modules.values()):  # those that have run "from … import …" already
        if type(module) is ModuleType and vars(module).get(name) is original:
            setattr(module, name, split)


def warn_of_positional_splits() -> None:
    """Log the split functions that the site's secret could not be applied to."""
    while _positional:
        log_event(
            log,
            "split_by_position",
            logging.WARNING,
            reason=f"{_positional.pop()} has split records by position, so one record can move others between the "
            "sets; ε covers the training set as the task returns it, but not the table before the split",
            hint="split with foedus.split_records",
        )


def _divide_torch(original: Any, *args: Any, **kwargs: Any) -> Any:
    generator, state = sys.modules["torch"].default_generator, _read_torch_state()
    given = signature(original).bind(*args, **kwargs).arguments
    parts = original(*args, **kwargs)
    if not _applies("random_split", is_seeded=given.get("generator", generator) not in (generator, None)):
        return parts
    for part, indices in zip(parts, _deal(len(given["dataset"]), list(map(len, parts)), state), strict=True):
        part.indices = indices.tolist()
    return parts


def _divide_sklearn(original: Any, *arrays: Any, **options: Any) -> Any:
    state = _read_numpy_state()
    is_seeded = options.get("random_state") is not None or not options.get("shuffle", True)
    if not _applies("train_test_split", is_seeded=is_seeded):
        return original(*arrays, **options)
    parts = original(*arrays, **options | {"stratify": None})  # an earlier split may have left one record of a class
    utils = sys.modules["sklearn.utils"]
    dealt = _deal(_count_rows(arrays[0]), list(map(_count_rows, parts[:2])), state)
    return [utils._safe_indexing(array, indices) for array in utils.indexable(*arrays) for indices in dealt]


def _divide_datasets(original: Any, rows: Any, *args: Any, **kwargs: Any) -> Any:
    state = _read_numpy_state()
    given = signature(original).bind(rows, *args, **kwargs).arguments
    del given["self"]
    is_seeded = given.get("seed") is not None or given.get("generator") is not None or not given.get("shuffle", True)
    if not _applies("train_test_split", is_seeded=is_seeded) or not len(rows):
        return original(rows, *args, **kwargs)
    parts = original(rows, **given | {"stratify_by_column": None})
    training, test = _deal(len(rows), [len(parts["train"]), len(parts["test"])], state)
    return type(parts)(train=rows.select(training), test=rows.select(test))


_SPLITTERS: dict[str, tuple[str, str, Callable[..., Any]]] = {  # by module: the class, the function, its replacement
    "torch.utils.data.dataset": ("", "random_split", _divide_torch),
    "sklearn.model_selection._split": ("", "train_test_split", _divide_sklearn),
    "datasets.arrow_dataset": ("Dataset", "train_test_split", _divide_datasets),
}


def _applies(function: str, *, is_seeded: bool) -> bool:
    """Return whether to replace a split. One with its own seed stays, since other programs may reproduce it."""
    if is_seeded or not get_split_secret():
        _positional.add(function)
        return False
    replaced = _replaced.get()
    if replaced is not None:
        replaced.append(function)
    return True


def _deal(count: int, sizes: Sequence[int], state: bytes) -> list[Indices]:
    """Divide ``count`` positions into shuffled parts of about ``sizes``. Appending positions moves no earlier one.

    ``state`` is that of the generator before the call, so two calls agree whenever the original ones would.
    """
    stream = hashlib.shake_256((get_split_secret() or b"") + state).digest(8 * count)
    draws = np.frombuffer(stream, "<u8") / 2.0**64
    order = np.argsort(draws, kind="stable")
    ends = np.cumsum(sizes)
    bounds = [_find_share(int(end), count) for end in ends]
    parts = np.split(order, np.searchsorted(draws[order], bounds))[: len(sizes)]
    if any(size and not len(part) for size, part in zip(sizes, parts, strict=True)):
        return np.split(order, ends)[: len(sizes)]  # this takes a part of a few records; an empty one would be useless
    return parts


def _find_share(size: int, count: int) -> float:
    share = size / max(1, count)
    rounded = round(share * _SHARE_STEPS) / _SHARE_STEPS
    if 0 < rounded < 1 and abs(rounded - share) * count <= 1.001:
        return rounded
    return share


def _count_rows(array: Any) -> int:
    if hasattr(array, "shape"):  # a sparse matrix has no length
        return int(array.shape[0])
    return len(array)


def _read_torch_state() -> bytes:
    return bytes(sys.modules["torch"].default_generator.get_state().numpy().tobytes())


def _read_numpy_state() -> bytes:
    _, keys, position, *_ = np.random.get_state(legacy=True)
    return np.asarray(keys).tobytes() + str(position).encode()
