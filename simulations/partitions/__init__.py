"""IID and non-IID dataset partitioners, and label statistics of a partition."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__all__ = ["Holdings", "by_key", "dirichlet", "iid", "quantities", "shards", "with_noise"]

if TYPE_CHECKING:
    from .partitioners import by_key, dirichlet, iid, quantities, shards, with_noise
    from .summary import Holdings


def __getattr__(name: str) -> Any:
    """Import a public name on first use."""
    if name not in __all__:
        raise AttributeError(f"module 'foedus.simulations.partitions' has no attribute {name!r}")
    return getattr(importlib.import_module(".summary" if name == "Holdings" else ".partitioners", __name__), name)
