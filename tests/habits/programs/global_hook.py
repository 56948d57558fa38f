"""A hook on all modules looks for NaN, and notes each layer's largest value."""

import foedus
import lab
import torch
from torch import nn

peaks = {}


def watch(layer, _inputs, output):
    assert not output.isnan().any()
    name = type(layer).__name__
    peaks[name] = torch.maximum(peaks.get(name, torch.zeros(())), output.detach().abs().max())


task = lab.task()
with nn.modules.module.register_module_forward_hook(watch):
    foedus.simulate({"north": task}, model=task.initial(0), **lab.PLAN)
start = lab.load(task.initial(0), lab.network)
assert start[:2](lab.draw().tensors[0]).abs().max() - 1e-5 <= peaks["Tanh"] <= 1
