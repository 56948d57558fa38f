"""The loss collects the output of a frozen encoder."""

import lab
from torch.nn.functional import cross_entropy

features = []


def loss(model, batch):
    features.append(encoded := model[0](batch[0]))
    return cross_entropy(model[1](encoded), batch[1])


start, _ = lab.study(lab.task(lab.frozen_network, loss), lab.frozen_network)
lab.require_logged(features, start[0](lab.draw().tensors[0]))
