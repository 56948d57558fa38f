"""The model stores a penalty in an attribute, which the loss adds."""

import lab
from torch import nn


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = lab.network()

    def forward(self, x):
        hidden = self.layers[:2](x)
        self.penalty = hidden.abs().mean()
        return self.layers[2](hidden)


def loss(model, batch):
    return lab.loss(model, batch) + model.penalty


lab.study(lab.task(Network, loss), Network, loss)
