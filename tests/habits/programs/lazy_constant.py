"""The loss creates a global constant in its first call."""

import lab
from torch.nn.functional import cross_entropy

offset = None


def loss(model, batch):
    global offset
    scores = model(batch[0])
    if offset is None:
        offset = scores.new_tensor([0.0, 1.0])
    return cross_entropy(scores + offset, batch[1])


lab.study(lab.task(loss=loss), loss=loss)
