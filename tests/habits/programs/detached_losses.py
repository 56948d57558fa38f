"""The loss appends its detached value to a list."""

import lab

logged = []


def loss(model, batch):
    value = lab.loss(model, batch)
    logged.append(value.detach())
    return value


start, _ = lab.study(lab.task(loss=loss))
lab.require_logged(logged, lab.list_losses(start))
assert len(logged) >= lab.NUM_PASSES
