"""The loss keeps the model's scores as arrays."""

import lab
from torch.nn.functional import cross_entropy

logged = []


def loss(model, batch):
    scores = model(batch[0])
    logged.extend(scores.detach().cpu().numpy())
    return cross_entropy(scores, batch[1])


start, _ = lab.study(lab.task(loss=loss))
lab.require_logged(logged, start(lab.draw().tensors[0]))
