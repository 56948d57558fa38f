"""A task with ``example_losses`` logs them."""

import lab
from torch.nn.functional import cross_entropy

logged = []


def losses(model, batch):
    values = cross_entropy(model(batch[0]), batch[1], reduction="none")
    logged.extend(values.detach())
    return values


start, _ = lab.study(lab.task(example_losses=losses))
lab.require_logged(logged, lab.list_losses(start))
