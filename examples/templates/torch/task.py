"""The task that each site runs: its model, loss, metrics and data."""

import torch
from foedus import PooledMetrics, Standardize, TorchTask, split_records
from torch import nn
from torch.utils.data import TensorDataset

COLUMNS = [f"lab_{number}" for number in range(1, 21)]  # each site's approval page lists these names
NUM_FEATURES, NUM_CLASSES = len(COLUMNS), 3
SITE_SIZES = [1200, 800, 500, 300]


def load_data(site, split):
    """Return a site's "train" or "test" examples. Replace these synthetic ones with your own Dataset."""
    centres = 0.6 * torch.randn(NUM_CLASSES, NUM_FEATURES, generator=torch.Generator().manual_seed(0))
    generator = torch.Generator().manual_seed(1 + site)
    shares = torch.ones(NUM_CLASSES)
    shares[site % NUM_CLASSES] = 4  # non-IID: each site has a dominant class
    size = SITE_SIZES[site % len(SITE_SIZES)]
    labels = torch.multinomial(shares, size, replacement=True, generator=generator)
    examples = TensorDataset(centres[labels] + torch.randn(len(labels), NUM_FEATURES, generator=generator), labels)
    # An example keeps its set when others come and go. If your examples name patients, add key="patient_id" here.
    train, test = split_records(examples, [0.8, 0.2])
    return train if split == "train" else test


def build_model():
    # The sites measure one scale for all, within ε. Return raw columns with NaN for missing values, and fit no scaler.
    return nn.Sequential(Standardize(COLUMNS), nn.Linear(NUM_FEATURES, 32), nn.ReLU(), nn.Linear(32, NUM_CLASSES))


def compute_loss(model, batch):
    """Return the mean loss of a batch."""
    features, labels = batch
    return nn.functional.cross_entropy(model(features), labels)


def make_task(site=0):
    """Create one site's task. The data is loaded on first use, so the researcher needs none."""
    return TorchTask(
        name="{{name}}",
        model=build_model,
        loss=compute_loss,
        metrics=PooledMetrics("multiclass", NUM_CLASSES),
        person=False,  # each example is a different patient; otherwise name their ID, as in person="patient_id"
        train_data=lambda: load_data(site, "train"),
        test_data=lambda: load_data(site, "test"),
    )
