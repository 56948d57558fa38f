"""The model function is cached, and so returns one module to two studies."""

from functools import cache

import foedus
import lab

task = lab.task(cache(lab.frozen_network))
initial = task.initial(0)
for _ in range(2):
    history = foedus.simulate({"north": task}, model=initial, **lab.PLAN)
    lab.compare(history.model, lab.train(lab.load(initial, lab.frozen_network), lab.loss, lab.draw()))
