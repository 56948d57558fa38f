"""Compare the automatic schedule without DP with pooled fine-tuning, for a pretrained ResNet-18 with BatchNorm.

    python benchmarks/fine_tuning.py

Four unequal sites hold images of Fashion-MNIST at 32 x 32 pixels, each with three classes six times as frequent as the
others. Nothing is frozen. The reference is Adam on the pooled images, with the learning rate and the epoch that have
the lowest loss on the sites' validation images. It needs timm, as in the environment of `make test-newest`.
"""

from __future__ import annotations

import logging
import time

import foedus
import numpy as np
import torch
from foedus.simulations.datasets.images import LabelledImages, load_images
from support.pooled import train_pooled
from support.report import make_parser, make_row, print_json, print_table, table
from support.timing import machine
from torch import Tensor, nn
from torch.utils.data import ConcatDataset, DataLoader, TensorDataset, default_collate

SIZES = (480, 320, 224, 128)
NUM_TEST = 4000
LEARNING_RATES = (0.0003, 0.001)


def build() -> nn.Module:
    import timm

    return timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)


def compute_loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    return nn.functional.cross_entropy(model(batch[0]), batch[1])


def select(images: LabelledImages, rows: np.ndarray) -> TensorDataset:
    pixels = nn.functional.pad(torch.from_numpy(images.pixels_NP[rows]).reshape(-1, 1, 28, 28), (2,) * 4, "replicate")
    return TensorDataset(pixels.expand(-1, 3, -1, -1), torch.from_numpy(images.labels_N[rows]))


def draw_sites(images: LabelledImages) -> list[tuple[TensorDataset, TensorDataset]]:
    """Return each site's training set, and a validation set a quarter of its size."""
    rng, unused, sites = np.random.default_rng(0), np.arange(len(images.labels_N)), []
    for index, size in enumerate(SIZES):
        odds = np.where(np.isin(images.labels_N[unused], np.arange(3 * index, 3 * index + 3) % 10), 6.0, 1.0)
        rows = rng.permutation(rng.choice(unused, size * 5 // 4, replace=False, p=odds / odds.sum()))
        unused = np.setdiff1d(unused, rows)
        sites.append((select(images, rows[:size]), select(images, rows[size:])))
    return sites


def train_federated(sites: list[tuple[TensorDataset, TensorDataset]], aggregator: str) -> nn.Module:
    tasks = {
        f"site-{number}": foedus.TorchTask(
            name="images", model=build, loss=compute_loss, train_data=lambda a=train: a, test_data=lambda a=held: a
        )
        for number, (train, held) in enumerate(sites)
    }
    return tasks["site-0"].load_module(foedus.simulate(tasks, rounds="auto", aggregator=aggregator).model)


def train_reference(sites: list[tuple[TensorDataset, TensorDataset]]) -> nn.Module:
    train, held = (ConcatDataset(sets) for sets in zip(*sites, strict=True))
    batches = DataLoader(train, 32, shuffle=True)
    return train_pooled(build, compute_loss, batches, default_collate(list(held)), LEARNING_RATES)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--methods", nargs="+", choices=("robust", "mean", "pooled"), default=["robust", "pooled"])
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    torch.set_num_threads(1)
    torch.manual_seed(0)
    images = load_images("fashion-mnist")
    sites, rows = draw_sites(images.train), []
    pixels, labels = select(images.test, np.arange(NUM_TEST)).tensors
    for method in options.methods:
        start = time.process_time()
        model = train_reference(sites) if method == "pooled" else train_federated(sites, method)
        seconds = time.process_time() - start
        with torch.no_grad():
            predicted = torch.cat([model.eval()(batch).argmax(1) for batch in pixels.split(250)])
        rows.append(make_row(method, accuracy=float((predicted == labels).float().mean()), seconds=seconds))
    cells = [[row["name"], f"{row['accuracy']:.3f}", f"{row['seconds']:.0f}"] for row in rows]
    print_table(options, table(["Method", "Accuracy", "CPU seconds"], cells))
    if options.json:
        print_json("fine_tuning", vars(options), machine(), rows)


if __name__ == "__main__":
    main()
