"""Differential privacy, secure aggregation and the cryptography behind them, without I/O."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__all__ = ["Gaussian", "PoissonSampledGaussian", "epsilon"]

if TYPE_CHECKING:
    from .accounting.accountant import epsilon
    from .events import Gaussian, PoissonSampledGaussian

_HOMES = {"Gaussian": ".events", "PoissonSampledGaussian": ".events", "epsilon": ".accounting.accountant"}


def __getattr__(name: str) -> Any:
    """Import a public name on first use."""
    if name not in _HOMES:
        raise AttributeError(f"module 'foedus.privacy' has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name], __name__), name)
