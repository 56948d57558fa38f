"""Convert what a task returns as metrics to named numbers, dropping only what cannot be averaged over sites."""

from __future__ import annotations

import logging
import math
import numbers
import time
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from enum import Enum
from typing import Any

import numpy as np

from .predictions import CountedMetrics

log = logging.getLogger(__name__)

MAX_METRICS = 1000  # in one report of a site, and in one aggregate
MAX_NAME_LENGTH = 128  # characters
MAX_VECTOR_LENGTH = 256
MAX_DEPTH = 8  # levels of nested mappings
MAX_VISITED = 100_000  # entries read from nested mappings, which may contain themselves
WARNING_SECONDS = 3600.0  # interval between warnings about the same metric
CONSENSUS_DISTANCE = "consensus_distance"  # gossip: L2 distance between a site's model before and after mixing

_MAX_WARNED = 10_000
_warned: dict[tuple[str, str], float] = {}  # time of the last warning, by name and reason


class _Unusable(Exception):
    """A name or value cannot be reported. The message is the reason, and never quotes the value."""


def clean_metrics(values: object, num_examples: int = 0, keep: Collection[str] = ()) -> dict[str, float]:
    """Return the finite metrics of a task within the limits, and log a warning about the others.

    See ``flatten_metrics`` for ``num_examples``, and ``limit_metrics`` for ``keep``.
    """
    finite = keep_finite(flatten_metrics(values, num_examples))
    kept = limit_metrics(finite, keep)
    warn_dropped(sorted(finite.keys() - kept.keys()), f"there are more than {MAX_METRICS} metrics")
    return kept


def keep_finite(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the finite metrics, and log a warning about the others."""
    finite = {name: value for name, value in metrics.items() if math.isfinite(value)}
    warn_dropped(sorted(metrics.keys() - finite.keys()), "the value is None, NaN or infinite")
    return finite


def flatten_metrics(values: object, num_examples: int = 0) -> dict[str, float]:
    """Convert a task's metrics to Python floats, which need not be finite, and log a warning about the others.

    A nested mapping gives names such as "val/dice", None gives NaN, and a vector of floats gives "dice[0 of 3]" and so
    on. The length is part of the name because positions differ in meaning at a site that lacks a class. Matrices and
    integer vectors are dropped: they usually hold counts, whose weighted mean would be mistaken for a total. So is a
    vector of ``num_examples`` values, which is likely to describe single examples.
    """
    flat: dict[str, float] = {}
    dropped: dict[str, list[str]] = {}
    pending: deque[tuple[str, Any, int]] = deque([] if values is None else [("", values, 0)])
    visited = 0
    while pending:  # breadth first, so that a name which the task spelt out wins over a derived one
        name, value, depth = pending.popleft()
        try:
            if _is_mapping(value):
                if depth >= MAX_DEPTH or visited > MAX_VISITED:
                    raise _Unusable("the metrics are nested too deeply")
                for key, inner in value.items():
                    visited += 1
                    if (part := _to_name(key)) is None:
                        dropped.setdefault("the name is not text or a number", []).append(f"<{type(key).__name__}>")
                    else:
                        pending.append((f"{name}/{part}" if depth else part, inner, depth + 1))
            elif not depth:
                raise _Unusable("the metrics are not a mapping from names to values")
            else:
                entries = dict(_to_entries(name, value, num_examples))
                if not name or not all(map(is_valid_name, entries)):
                    raise _Unusable(f"the name is not 1 to {MAX_NAME_LENGTH} Unicode characters")
                if not flat.keys().isdisjoint(entries):
                    raise _Unusable("another metric has the same name")
                flat |= entries
        except _Unusable as reason:
            dropped.setdefault(str(reason), []).append(name)
        except Exception:  # noqa: BLE001  (a task's own objects may raise anything when converted)
            dropped.setdefault("the value is not a real number", []).append(name)
    for text, names in dropped.items():
        warn_dropped(names, text)
    return values.with_values(flat) if isinstance(values, CountedMetrics) else flat


def limit_metrics(
    metrics: Mapping[str, float], keep: Collection[str] = (), num_sites: Mapping[str, int] | None = None
) -> dict[str, float]:
    """Return at most ``MAX_METRICS`` metrics, always with "loss" and those in ``keep``.

    Next come the metrics that most sites report, according to ``num_sites``. Then the names decide, so that all sites
    keep the same ones: scalars before the entries of vectors, and short paths before long ones.
    """
    if len(metrics) <= MAX_METRICS:
        return dict(metrics)
    first, counts = {"loss", CONSENSUS_DISTANCE, *keep}, num_sites or {}
    ranked = sorted(
        metrics, key=lambda name: (name not in first, -counts.get(name, 0), name.endswith("]"), name.count("/"), name)
    )
    return {name: metrics[name] for name in sorted(ranked[:MAX_METRICS])}


def is_valid_name(name: str) -> bool:
    """Return whether a metric's name can be sent. Any text will do, except lone surrogates, which UTF-8 lacks."""
    return 0 < len(name) <= MAX_NAME_LENGTH and (name.isascii() or not any("\ud800" <= c <= "\udfff" for c in name))


def warn_dropped(names: Collection[str], reason: str) -> None:
    """Log one warning for the dropped metrics, except those that were logged for this reason within the last hour."""
    now = time.monotonic()
    shortened = [name[:MAX_NAME_LENGTH] for name in names][:MAX_METRICS]
    new = [name for name in shortened if now - _warned.get((name, reason), -math.inf) >= WARNING_SECONDS]
    if not new:
        return
    if len(_warned) > _MAX_WARNED:
        _warned.clear()
    _warned.update({(name, reason): now for name in new})
    # Without foedus's log handler, as in a notebook, only a message with arguments shows the names.
    more = f" and {len(names) - 10} more" if len(new) > 10 else ""
    log.warning("metrics dropped because %s: %s%s", reason, ", ".join(map(repr, new[:10])), more)


def _is_mapping(value: Any) -> bool:
    """Return True for mappings, and for a pandas Series of floats, which is labelled like one."""
    if isinstance(value, Mapping):
        return True
    return hasattr(value, "items") and getattr(value, "ndim", 1) == 1 and _get_kind(value) not in "iu"


def _get_kind(value: Any) -> str:
    return str(getattr(getattr(value, "dtype", None), "kind", "O"))


def _to_name(key: Any) -> str | None:
    if isinstance(key, str):
        return str.__str__(key)  # the value, also of a string enum
    if isinstance(key, Enum):
        return key.name
    if isinstance(key, tuple):
        parts = [_to_name(part) for part in key]
        return None if None in parts else "/".join(map(str, parts))
    return str(key) if isinstance(key, numbers.Number | np.bool_) else None


def _to_entries(name: str, value: Any, num_examples: int) -> Iterator[tuple[str, float]]:
    if value is None or (np.ma.is_masked(value) and not np.ndim(value)):
        yield name, math.nan
        return
    shape = _get_shape(value)
    if math.prod(shape) == 1:
        yield name, _to_float(value)
        return
    if len(shape) != 1:
        raise _Unusable("a matrix has no mean over sites; report rates by name instead")
    if not 0 < shape[0] <= MAX_VECTOR_LENGTH:
        raise _Unusable(f"a vector must have 1 to {MAX_VECTOR_LENGTH} values")
    if shape[0] == num_examples > 2:
        raise _Unusable("a vector with one value per example may reveal the examples; report its mean instead")
    items = [_to_python(item) for item in _to_python(value)]
    if all(isinstance(item, int | str) for item in items):
        raise _Unusable("a vector of counts or labels has no mean over sites; report rates instead")
    for index, item in enumerate(items):
        yield f"{name}[{index} of {len(items)}]", math.nan if item is None else _to_float(item)


def _get_shape(value: Any) -> tuple[int, ...]:
    """Return the shape of an array or of nested lists, without NumPy, which cannot read tensors on a GPU."""
    if isinstance(value, list | tuple):
        return (len(value), *(_get_shape(value[0]) if value else ()))
    return tuple(getattr(value, "shape", ()))


def _to_python(value: Any) -> Any:
    return value.tolist() if hasattr(value, "tolist") else value


def _to_float(value: Any) -> float:
    value = _to_python(value)
    while isinstance(value, list | tuple):
        (value,) = map(_to_python, value)
    return float(value)
