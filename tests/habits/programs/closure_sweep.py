"""A sweep makes one loss for each amount of label smoothing."""

import lab
from torch.nn.functional import cross_entropy

for smoothing in (0.0, 0.4):

    def loss(model, batch, smoothing=smoothing):
        return cross_entropy(model(batch[0]), batch[1], label_smoothing=smoothing)

    lab.study(lab.task(loss=loss), loss=loss)
