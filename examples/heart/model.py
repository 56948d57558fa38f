"""Logistic regression with built-in feature standardisation.

Standardising per hospital would give the same blood pressure a different meaning at each site. The model therefore
stores the global mean and standard deviation of each feature as frozen parameters. The hospitals compute them with
secure aggregation before the run (see ``scaling``).

Shape suffixes: B batch, F features.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn

from .data import NUM_FEATURES
from .scaling import UNSCALED, Scaling


class HeartModel(nn.Module):
    """Logistic regression from unscaled features (B, F) to heart disease logits (B,)."""

    def __init__(self, scaling: Scaling = UNSCALED) -> None:
        super().__init__()
        self.mean_F = nn.Parameter(torch.from_numpy(scaling.mean_F.copy()), requires_grad=False)
        self.deviation_F = nn.Parameter(torch.from_numpy(scaling.deviation_F.copy()), requires_grad=False)
        self.linear = nn.Linear(NUM_FEATURES, 1)
        nn.init.zeros_(self.linear.weight)
        nn.init.zeros_(self.linear.bias)

    def forward(self, x_BF: Tensor) -> Tensor:
        logits_B: Tensor = self.linear((x_BF - self.mean_F) / self.deviation_F).squeeze(1)
        return logits_B
