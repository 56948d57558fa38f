"""Two tasks with different data share a global frozen encoder."""

import lab
from torch import nn

encoder = lab.encoder()
for seed in (0, 1):

    def data(seed=seed):
        return lab.draw(seed)

    lab.study(lab.task(lambda: nn.Sequential(encoder, nn.Linear(200, 2)), data=data), lab.frozen_network, data=data)
assert not any(layer._forward_hooks or "forward" in vars(layer) for layer in encoder.modules())
