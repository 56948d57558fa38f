"""The loss logs every tenth call."""

from itertools import count

import lab

calls, logged = count(1), []


def loss(model, batch):
    value = lab.loss(model, batch)
    if next(calls) % 10 == 0:
        logged.append(value.detach())
    return value


lab.study(lab.task(loss=loss))
assert logged
assert all(0 <= value.item() < 10 for value in logged)
