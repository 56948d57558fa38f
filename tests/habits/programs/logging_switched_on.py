"""A flag turns logging on for the second study of a task."""

import lab

logged = []


def loss(model, batch):
    value = lab.loss(model, batch)
    if is_verbose:
        logged.append(value.detach())
    return value


task = lab.task(loss=loss)
for flag in (False, True):
    is_verbose = flag
    start, _ = lab.study(task)
lab.require_logged(logged, lab.list_losses(start))
