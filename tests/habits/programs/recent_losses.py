"""A bounded queue has the recent losses, and is full before the study starts."""

from collections import deque

import lab
import torch

recent = deque([torch.zeros(())] * 40, maxlen=40)


def loss(model, batch):
    recent.append((value := lab.loss(model, batch)).detach())
    return value


_, end = lab.study(lab.task(loss=loss))
assert abs(torch.stack(list(recent)).mean() - lab.list_losses(end).mean()) < 0.2
