"""An object adds the losses to a tensor in place."""

import lab
import torch


class Meter:
    def __init__(self):
        self.sum, self.count = torch.zeros(()), 0

    def update(self, value, size):
        self.sum += value.detach() * size
        self.count += size


meter = Meter()


def loss(model, batch):
    meter.update(value := lab.loss(model, batch), len(batch[1]))
    return value


lab.study(lab.task(loss=loss))
assert meter.count >= lab.NUM_PASSES
assert 0.3 < meter.sum / meter.count < 1.5
