"""The loss appends its value without detaching it."""

import lab

logged = []


def loss(model, batch):
    logged.append(value := lab.loss(model, batch))
    return value


start, _ = lab.study(lab.task(loss=loss))
lab.require_logged(logged, lab.list_losses(start))
