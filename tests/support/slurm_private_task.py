"""A task for DP-SGD whose rank 0 records each step's noise in ``notes/noise``, and is slow while ``notes/slow`` exists.

The last feature is always zero, so the gradient of its weights is pure noise.
"""

import os
import time
from pathlib import Path

import torch
from foedus import TorchTask, split_records
from foedus.client_sdk.losses import ClassificationLoss

NOTES = Path(__file__).resolve().parent.parent / "notes"


def split():
    inputs = torch.randn(600, 6, generator=torch.Generator().manual_seed(3))
    inputs[:, -1] = 0
    return split_records([(row, int(row.sum() > 0)) for row in inputs], [0.7, 0.3])


class RecordingSGD(torch.optim.SGD):
    def step(self, closure=None):
        if os.environ.get("RANK") == "0":
            with (NOTES / "noise").open("a") as file:
                file.write(f"{self.param_groups[0]['params'][0].grad[:, -1].tolist()}\n")
            if (NOTES / "slow").exists():
                time.sleep(1)
        return super().step(closure)


loss = ClassificationLoss()
task = TorchTask(
    name="private",
    model=lambda: torch.nn.Linear(6, 2),
    loss=loss,
    example_losses=loss.per_example,
    optimizer=lambda parameters, training: RecordingSGD(parameters.values(), lr=training.learning_rate),
    train_data=lambda: split()[0],
    test_data=lambda: split()[1],
    person=False,
)
