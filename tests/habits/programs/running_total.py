"""A global variable sums the predicted risks as a tensor."""

import lab
from torch.nn.functional import cross_entropy

total, count = 0, 0


def loss(model, batch):
    global total, count
    scores = model(batch[0])
    total = total + scores.softmax(1).detach().sum(0)
    count += len(scores)
    return cross_entropy(scores, batch[1])


lab.study(lab.task(loss=loss))
assert count >= lab.NUM_PASSES
assert abs(float(total.sum()) - count) < 0.01
