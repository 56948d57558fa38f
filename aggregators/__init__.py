"""Aggregation of model updates: FedAvg and Byzantine-robust rules, streamed in blocks of columns."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__all__ = ["Aggregate", "Aggregator", "Rule", "rule"]

if TYPE_CHECKING:
    from .aggregator import Aggregate, Aggregator
    from .protocols import Rule
    from .registry import rule

_HOMES = {"Aggregate": ".aggregator", "Aggregator": ".aggregator", "Rule": ".protocols", "rule": ".registry"}


def __getattr__(name: str) -> Any:
    """Import a public name on first use."""
    if name not in _HOMES:
        raise AttributeError(f"module 'foedus.aggregators' has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name], __name__), name)
