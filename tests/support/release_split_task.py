"""A classifier whose sites split their records in different ways. Its loss logs the rows that it receives."""

from pathlib import Path

import foedus
import torch
from torch.utils.data import Subset, TensorDataset, random_split

NUM_ROWS, NUM_TRAINING = 1000, 700
FIRST_ID = 7_000_000  # tells records from synthetic examples


def load_table(seed):
    """Return features, labels and IDs. Integer draws make the features equal bit for bit on every machine."""
    rows_N = torch.arange(NUM_ROWS)
    labels_N = (rows_N % 4 == 0).long()
    noise_ND = torch.randint(-4096, 4096, (NUM_ROWS, 4), generator=torch.Generator().manual_seed(seed)) / 4096
    return TensorDataset(noise_ND + 2 * labels_N[:, None] - 1, labels_N, FIRST_ID + rows_N)


def split_unseeded(table):
    return random_split(table, [0.7, 0.3])


def split_seeded(table):
    torch.manual_seed(42)
    return random_split(table, [0.7, 0.3])


def split_shuffled(table):
    order = torch.randperm(NUM_ROWS).tolist()
    return Subset(table, order[:NUM_TRAINING]), Subset(table, order[NUM_TRAINING:])


def split_and_oversample(table):
    """Store each training row of the rare class three times."""
    rows = [*range(NUM_TRAINING), *2 * list(range(0, NUM_TRAINING, 4))]
    return TensorDataset(*table[rows]), TensorDataset(*table[NUM_TRAINING:])


def split_by_hash(table):
    return foedus.split_records(table, [0.7, 0.3])


SPLITS = (split_unseeded, split_seeded, split_shuffled, split_and_oversample, split_by_hash)


def compute_loss(model, batch):
    features_BD, labels_B, ids_B = batch
    for row in (ids_B - FIRST_ID).tolist():
        if 0 <= row < NUM_ROWS:
            with Path(__file__).with_name("trained-rows" if model.training else "evaluated-rows").open("a") as log:
                print(row, file=log)
    return torch.nn.functional.cross_entropy(model(features_BD), labels_B)


def task_for(*, index):
    return foedus.TorchTask(
        name="toy",
        model=lambda: torch.nn.Sequential(torch.nn.Linear(4, 2)),
        loss=compute_loss,
        train_data=lambda: SPLITS[index](load_table(index))[0],
        test_data=lambda: SPLITS[index](load_table(index))[1],
        labels=("absent", "present"),
    )
