"""A hook on a tensor reverses its gradient, and another logs it."""

import lab
import torch
from torch.nn.functional import cross_entropy

gradients = []


def loss(model, batch, log=gradients):
    hidden = model[:2](batch[0])
    if hidden.requires_grad:
        hidden.register_hook(log.append)
        hidden.register_hook(torch.neg)
    return cross_entropy(model[2](hidden), batch[1])


lab.study(lab.task(loss=loss), loss=lambda model, batch: loss(model, batch, []))
assert len(torch.cat(gradients)) >= lab.NUM_PASSES
