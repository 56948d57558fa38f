"""Simulate FedAvg, a robust rule, FedProx, DP-SGD and a custom training loop."""

import clinic
import foedus
import torch

TRAINING = {"epochs": 1, "batch_size": 32, "learning_rate": 0.5}


def train(model, data, job):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.5)
    for step, batch in enumerate(torch.utils.data.DataLoader(data, 32), 1):
        optimizer.zero_grad()
        clinic.log_losses(model, batch).mean().backward()
        optimizer.step()
        job.report(step)
    return len(data), {}


for task, settings in (
    (clinic.task(), {}),
    (clinic.task(), {"aggregator": "median"}),
    (clinic.task(), {"training": TRAINING | {"proximal_mu": 0.1}}),
    (clinic.task(), {"privacy": {"unit": "example", "target_epsilon": 8.0, "clip_norm": 1.0}}),
    (clinic.task(train_function=train), {}),
):
    history = foedus.simulate(task, sites=3, rounds=4, **{"training": TRAINING} | settings)
    assert clinic.accuracy(history.model) > 0.85, settings
