"""Half precision for the matrix products."""

from __future__ import annotations

from contextlib import AbstractContextManager
from typing import Any

import torch

from ...cluster_settings import ClusterSettings


def half_dtype(settings: ClusterSettings) -> torch.dtype | None:
    """What the settings say products are computed in; None: in the weights' own dtype."""
    return {"bf16": torch.bfloat16, "fp16": torch.float16}.get(settings.precision)


def autocast(settings: ClusterSettings, device: torch.device) -> AbstractContextManager[Any]:
    """Around a forward pass: products in half precision where the settings say so. Weights keep their dtype."""
    half = half_dtype(settings)
    return torch.autocast(device.type, dtype=half, enabled=half is not None)
