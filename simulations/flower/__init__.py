"""Flower adapters: foedus aggregation rules and server optimizers as a strategy, and tasks as a ClientApp."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__all__ = ["FoedusStrategy", "arrays_of", "client_app", "guard_ray_start", "model_of"]

if TYPE_CHECKING:
    from .client import client_app
    from .ray_guard import guard_ray_start
    from .records import arrays_of, model_of
    from .strategy import FoedusStrategy

_HOMES = {
    "FoedusStrategy": ".strategy",
    "arrays_of": ".records",
    "client_app": ".client",
    "guard_ray_start": ".ray_guard",
    "model_of": ".records",
}


def __getattr__(name: str) -> Any:
    """Import a public name on first use."""
    if name not in _HOMES:
        raise AttributeError(f"module 'foedus.simulations.flower' has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name], __name__), name)
