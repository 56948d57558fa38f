"""The loss counts the labels that it sees."""

from collections import Counter

import lab

seen = Counter()


def loss(model, batch):
    seen.update(batch[1].tolist())
    return lab.loss(model, batch)


lab.study(lab.task(loss=loss))
assert seen.total() >= lab.NUM_PASSES
