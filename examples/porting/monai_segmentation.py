"""3D segmentation with MONAI, which trains on patches and evaluates whole scans with a sliding window."""

from __future__ import annotations

from typing import Any

import foedus
import numpy as np
import torch
from monai.data import DataLoader, Dataset, create_test_image_3d
from monai.inferers import sliding_window_inference
from monai.losses import DiceCELoss
from monai.networks.nets import UNet
from monai.transforms import Compose, RandCropByPosNegLabeld, RandFlipd, ToTensord

PATCH, KEYS = (16, 16, 16), ["image", "label"]
criterion = DiceCELoss(to_onehot_y=True, softmax=True)


def split_scans() -> list[Any]:
    """Return the training scans and the held-out ones. A site would list its files here."""
    scans = (create_test_image_3d(27, 30, 25, 3, 7, 3, noise_max=0.5, num_seg_classes=1) for _ in range(30))
    files = [{"image": x[None], "label": y[None].astype(np.int64)} for x, y in scans]
    return foedus.split_records(files, [0.8, 0.2])


def train_data() -> DataLoader:
    crop = RandCropByPosNegLabeld(KEYS, "label", PATCH, num_samples=2)
    return DataLoader(Dataset(split_scans()[0], Compose([crop, RandFlipd(KEYS, prob=0.5)])), batch_size=2, shuffle=True)


def test_data() -> DataLoader:
    return DataLoader(Dataset(split_scans()[1], ToTensord(KEYS)), batch_size=1)


def segment(model: torch.nn.Module, batch: Any) -> tuple[Any, torch.Tensor]:
    """Return the logits and the labels of a whole scan."""
    return sliding_window_inference(batch["image"], PATCH, 4, model), batch["label"]


task = foedus.TorchTask(
    name="segmentation",
    model=lambda: UNet(3, 1, 2, channels=(8, 16, 32), strides=(2, 2), num_res_units=1),
    loss=lambda model, batch: criterion(model(batch["image"]), batch["label"]),
    train_data=train_data,
    test_data=test_data,
    person=False,  # each scan is a different patient
    evaluation_loss=lambda model, batch: criterion(*segment(model, batch)),
    metrics=foedus.PooledMetrics("segmentation", 2, predict=segment),
)

if __name__ == "__main__":
    training = {"epochs": 2, "batch_size": 2, "optimizer": "adam", "learning_rate": 0.01}
    history = foedus.simulate(task, sites=3, rounds=5, training=training, evaluation={"metric": "dice"})
    print(f"Dice: {history.rounds[-1].metrics['dice']:.2f}")
