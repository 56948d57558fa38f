"""A frozen model reads a setting when it is built, and the setting changes between two simulations."""

import lab
from torch import nn


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.sign, self.layers = sign, lab.frozen_network()

    def forward(self, x):
        return self.sign * self.layers(x)


sign, task = 1, lab.task(Network)
for value in (1, -1):
    sign = value
    lab.study(task, Network)
