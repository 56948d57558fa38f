"""The same setting changes between two runs at a site that stays up."""

import foedus
import lab
from torch import nn


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.sign, self.layers = sign, lab.frozen_network()

    def forward(self, x):
        return self.sign * self.layers(x)


sign, task = 1, lab.task(Network)
initial = task.initial(0)
with foedus.local_federation({"north": task}, policy={"max_epsilon": "none", "protections": ["none"]}) as federation:
    for value in (1, -1):
        sign = value
        run = federation.client.wait(federation.client.submit({"name": "study", "task": "study", **lab.PLAN}, initial))
        found = foedus.import_model(federation.client.fetch(run, path=f"{sign}.safetensors").path, task)
        lab.compare(found, lab.train(lab.load(initial, Network), lab.loss, lab.draw()))
