"""A Lightning script that classifies the rows of a CSV file, whose last column is the label.

Only ``task`` is added, and the rows are split with ``foedus.split_records``.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Any

import foedus
import lightning
import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from torchmetrics.classification import MulticlassAccuracy


class Classifier(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.network = nn.Sequential(nn.LayerNorm(64), nn.Linear(64, 10))
        self.accuracy = MulticlassAccuracy(10, average="micro")

    def training_step(self, batch: Sequence[Tensor]) -> Tensor:
        return cross_entropy(self.network(batch[0]), batch[1])

    def validation_step(self, batch: Sequence[Tensor]) -> None:
        self.accuracy.update(self.network(batch[0]), batch[1])
        self.log("accuracy", self.accuracy)

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters(), lr=0.03)
        return [optimizer], [torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, self.trainer.max_epochs or 1)]


class Rows(lightning.LightningDataModule):
    def __init__(self, path: str) -> None:
        super().__init__()
        self.path = path

    def setup(self, stage: str) -> None:  # noqa: ARG002
        rows = torch.from_numpy(np.loadtxt(self.path, delimiter=",", dtype=np.float32))
        examples = TensorDataset(rows[:, :-1], rows[:, -1].long())
        self.training, self.validation = foedus.split_records(examples, [0.8, 0.2])

    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.training, batch_size=32, shuffle=True)

    def val_dataloader(self) -> DataLoader[Any]:
        return DataLoader(self.validation, batch_size=128)


def task(data: str) -> foedus.TorchTask:
    return foedus.from_lightning(Classifier, Rows(data), person=False)  # each row is a different person


if __name__ == "__main__":
    lightning.Trainer(max_epochs=10).fit(Classifier(), Rows(sys.argv[1]))
