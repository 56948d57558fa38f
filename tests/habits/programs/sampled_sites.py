"""A site's first round in the second simulation comes after its last in the first."""

import foedus
import lab
from torch import nn


class Network(nn.Module):
    def __init__(self):
        super().__init__()
        self.sign, self.layers = sign, lab.frozen_network()

    def forward(self, x):
        return self.sign * self.layers(x)


sign, tasks = 1, {name: lab.task(Network) for name in "ab"}
initial = tasks["a"].initial(0)
foedus.simulate(tasks, model=initial, **lab.PLAN | {"rounds": 1})
sign = -1
history = foedus.simulate(tasks, model=initial, cohort={"count": 1}, seed=1, **lab.PLAN)
lab.compare(history.model, lab.train(lab.load(initial, Network), lab.loss, lab.draw()))
