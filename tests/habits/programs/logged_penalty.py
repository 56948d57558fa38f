"""The loss logs a penalty on the weights."""

import lab

penalties = []


def loss(model, batch, log=penalties):
    penalty = sum(weight.square().sum() for weight in model.parameters())
    log.append(penalty.detach())
    return lab.loss(model, batch) + 0.01 * penalty


start, _ = lab.study(lab.task(loss=loss), loss=lambda model, batch: loss(model, batch, []))
lab.require_logged(penalties, sum(weight.square().sum() for weight in start.parameters())[None])
