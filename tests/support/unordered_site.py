"""``mode_site`` with a network that declares its head in the middle, and an unused layer last."""

from dataclasses import replace

import mode_site
from torch import nn

ENTRY = f"{__file__}:make"


class Network(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.norm, self.head = nn.LayerNorm(32), nn.Linear(32, 10)
        self.trunk, self.spare = nn.Linear(width, 32), nn.Linear(4, 2)

    def forward(self, x):
        return self.head(self.norm(self.trunk(x)).relu())


build = Network


def make(width, prefix="", head=""):
    return replace(mode_site.make(width, prefix), model=lambda: build(width), head=head or None)
