"""A task declares its class weights and metrics, and a script answers the question about equal rows."""

import json

import clinic
import foedus
import torch
from administrator import approve_study, run_command
from torch.utils.data import TensorDataset


def task():
    values, labels = clinic.draw()
    rows = [*range(400), *range(20)]
    criterion = torch.nn.CrossEntropyLoss(torch.tensor(json.loads("[1.0, 2.0]")), reduction="none")
    return clinic.task(
        rows=(values[rows], labels[rows]),
        losses=lambda model, batch: criterion(model(batch[0]), batch[1]),
        test_data=lambda: TensorDataset(*clinic.draw(2000, seed=1)),
        metrics=foedus.PooledMetrics("multiclass", 2),
        public_class_weights=True,
        clip_by_class=False,
    )


if __name__ == "__main__":
    policy = {"approve_studies": True, "datasets": {"risk": {"max_epsilon": 8.0}}}
    with foedus.local_federation(f"{__file__}:task", sites={"north": {}}, policy=policy) as federation:
        home = federation.folder / "north"
        assert not run_command("site", "approve", "risk", "--equal-rows", "patients", "--home", home)["tasks"][0][
            "questions"
        ]
        run = federation.client.submit({"privacy": {"target_epsilon": 8}}, task())
        approve_study(home, "--accept-exposure")
        run = federation.client.wait(run)
        assert run.state == "finished", run.reason
        assert 420 in [one.num_examples for one in run.rounds[-1].participations]
        assert run.rounds[-1].evaluation_metrics["accuracy"] > 0.8
