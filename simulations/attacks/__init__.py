"""Published poisoning attacks on federated learning.

``attack("ipm", epsilon=0.5)`` returns an attack on arrays of updates. ``Malicious`` wraps a task so that its site sends
the crafted update in a real or simulated run. ``Informed`` crafts it from the gradient of the global model.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

__all__ = ["Attack", "Informed", "Malicious", "attack", "label_flip", "weight_inflation"]

if TYPE_CHECKING:
    from .informed import Informed
    from .knowledge import Attack
    from .malicious import Malicious
    from .registry import attack
    from .simple import label_flip, weight_inflation

_HOMES = {
    "Attack": ".knowledge",
    "Informed": ".informed",
    "Malicious": ".malicious",
    "attack": ".registry",
    "label_flip": ".simple",
    "weight_inflation": ".simple",
}


def __getattr__(name: str) -> Any:
    """Import a public name on first use."""
    if name not in _HOMES:
        raise AttributeError(f"module 'foedus.simulations.attacks' has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name], __name__), name)
