"""Unequal wards whose tasks return raw columns, with missing values and a stray 999."""

import foedus
import numpy as np
import torch
from scipy.special import expit
from sklearn.metrics import roc_auc_score
from torch import nn
from torch.utils.data import TensorDataset

# pH, dollars, a negative voltage and a concentration; a rare flag and a constant follow them.
CENTRES = np.array([7.4, 30_000, -70, 3e-6])
SCALES = np.array([0.08, 9_000, 4, 5e-7])
SIZES = (500, 300, 200, 150, 150)
QUICKSTART = {"protection": "auto", "aggregator": {"name": "robust"}, "privacy": {"target_epsilon": 8.0}}


def draw(count, seed, shift=0.0):
    """Return raw columns, outcomes and the true logits."""
    random = np.random.default_rng(seed)
    standard = random.normal(shift, 1, (count, 4))
    logits = standard @ [1.5, 1, -1, 1]
    columns = np.column_stack([CENTRES + SCALES * standard, random.random(count) < 0.02, np.full(count, 5)])
    columns[random.random(columns.shape) < 0.03] = np.nan
    columns[0, 0] = 999
    return columns.astype("float32"), (random.random(count) < expit(logits)).astype("int64"), logits


def build_model():
    return nn.Sequential(foedus.Standardize(6), nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 2))


def losses(model, batch):
    return nn.functional.cross_entropy(model(batch[0]), batch[1], reduction="none")


def make_task(site=0, **changes):
    def load(count, seed):
        return TensorDataset(*map(torch.tensor, draw(count, seed, 0.2 * (site % 3 - 1))[:2]))

    fields = {
        "name": "wards",
        "model": build_model,
        "loss": lambda model, batch: losses(model, batch).mean(),
        "example_losses": losses,
        "train_data": lambda: load(SIZES[site], site),
        "test_data": lambda: load(40, 100 + site),
    }
    return foedus.TorchTask(**fields | changes)


def make_tasks(count=4, **changes):
    return {f"ward-{site}": make_task(site, **changes) for site in range(count)}


def check_scale(model):
    centres, scales = model.scale.reshape(-1, 2)[:4].T
    assert (np.abs(centres - CENTRES) < 1.5 * SCALES).all(), centres
    assert (np.abs(np.log2(scales / SCALES)) < 2).all(), scales


def check_model(model, margin=0.06):
    """The model scores raw columns almost as well as the true risks do."""
    check_scale(model)
    columns, outcomes, logits = draw(2000, 999)
    scores = make_task().load_module(model)(torch.tensor(columns)).softmax(1)[:, 1].detach()
    assert roc_auc_score(outcomes, scores) > roc_auc_score(outcomes, logits) - margin
