"""The loss keeps its latest batch and value for debugging."""

import lab
import torch
from torch.nn.functional import cross_entropy

latest = {}


def loss(model, batch):
    scores = model(batch[0])
    value = cross_entropy(scores, batch[1])
    latest.update(batch=batch, scores=scores.data, loss=value)
    return value


lab.study(lab.task(loss=loss))
torch.save(latest, "latest.pt")
assert torch.isclose(cross_entropy(latest["scores"], latest["batch"][1]), latest["loss"])
