"""The loss counts its correct predictions with ``item()``."""

import lab
from torch.nn.functional import cross_entropy

counts = {"correct": 0, "seen": 0}


def loss(model, batch):
    scores = model(batch[0])
    counts["correct"] += (scores.argmax(1) == batch[1]).sum().item()
    counts["seen"] += len(scores)
    return cross_entropy(scores, batch[1])


start, _ = lab.study(lab.task(loss=loss))
values, labels = lab.draw().tensors
assert counts["seen"] >= lab.NUM_PASSES
assert counts["correct"] >= 2 * (start(values).argmax(1) == labels).sum()
