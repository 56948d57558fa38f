"""A script approves a private study at two sites with a budget. One has imputed values, and both split at random."""

import clinic
import foedus
from administrator import approve_study
from torch.utils.data import TensorDataset, random_split


def build_task(seed, num_imputed):
    values, labels = clinic.draw(1000, seed)
    values[:num_imputed] = 0.1
    data = TensorDataset(values, labels)
    return clinic.task(
        train_data=lambda: random_split(data, [800, 200])[0], test_data=lambda: random_split(data, [800, 200])[1]
    )


tasks = {"north": build_task(1, 0), "south": build_task(2, 100)}
plan = {"rounds": 3, "privacy": {"unit": "example", "tune": "auto", "target_epsilon": 4}, "evaluation": {"every": 0}}
policy = {"approve_studies": True, "datasets": {"risk": {"max_epsilon": 8.0}}}
with foedus.local_federation(tasks, policy=policy) as federation:
    run = federation.client.submit({"name": "study", "task": "risk"} | plan, tasks["north"])
    for site in tasks:
        approve_study(federation.folder / site)
    run = federation.client.wait(run)
    assert run.state == "finished", run.reason
    assert sorted(one.num_examples for one in run.rounds[-1].participations) == [800, 800]
