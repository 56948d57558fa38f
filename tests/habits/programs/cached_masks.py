"""A cached function makes a mask for each length of a series."""

from functools import cache

import lab
import torch


@cache
def causal_mask(length):
    return torch.ones(length, length).tril()


def data():
    return [(x.repeat(1 + row % 12, 1), y) for row, (x, y) in enumerate(lab.draw())]


def loss(model, batch):
    return lab.loss(model, [(causal_mask(batch[0].shape[1]) @ batch[0]).mean(1), batch[1]])


lab.study(lab.task(loss=loss, data=data), loss=loss, data=data)
assert causal_mask(12).sum() == 78
