"""The loss reads a global setting, which changes between two studies of one task."""

import lab
from torch.nn.functional import cross_entropy

settings = {}


def loss(model, batch):
    return cross_entropy(model(batch[0] * settings["gain"]) / settings["temperature"], batch[1])


task = lab.task(lab.frozen_network, loss)
for gain, temperature in ((1.0, 1.0), (-2.0, 3.0)):
    settings.update(gain=gain, temperature=temperature)
    lab.study(task, lab.frozen_network, loss)
