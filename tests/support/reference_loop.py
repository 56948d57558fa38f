"""Reference federated training loop. It shares no round or aggregation code with the server or the simulator."""

from dataclasses import replace

import numpy as np
from foedus.client_sdk.task import TrainingJob, job_seed


def weighted_mean(updates_ND, counts):
    return np.average(updates_ND, axis=0, weights=counts)


def run_reference(tasks, model, training, rounds, seed=0, aggregate=weighted_mean):
    """Train all sites in every round, add ``aggregate(updates, example counts)`` to the model, and return it."""
    for number in range(1, rounds + 1):
        results = []
        for site, task in tasks.items():
            job = TrainingJob(run="r", round=number, site=site, training=training, seed=job_seed(seed, number, site))
            results.append(task.train(model, job))
        updates_ND = np.array([result.model.trainable_D - model.trainable_D for result in results])
        update_D = aggregate(updates_ND, [result.num_examples for result in results])
        model = replace(model, trainable_D=(model.trainable_D + update_D).astype(np.float32))
    return model
