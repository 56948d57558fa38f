"""The evaluation loss collects scores and labels for a plot, and the evaluation is private."""

import lab
import torch
from torch.nn.functional import cross_entropy

scores, labels = [], []


def evaluation_loss(model, batch):
    labels.append(batch[1])
    scores.append(model(batch[0]))
    return cross_entropy(scores[-1], batch[1])


task = lab.task(evaluation_loss=evaluation_loss, test_data=lambda: lab.draw(1))
_, end = lab.study(
    task, evaluation={"every": lab.ROUNDS, "privacy": {"target_epsilon": 8.0, "bounds": {"loss": [0, 2]}}}
)
logged = cross_entropy(torch.cat(scores), torch.cat(labels), reduction="none")
lab.require_logged(logged, lab.list_losses(end, lab.draw(1)))
