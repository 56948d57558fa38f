"""A hospital's task on raw laboratory values. It reads its export once, when it is loaded."""

import foedus
import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

COLUMNS = ["age", "creatinine", "haemoglobin", "lactate", "pressure", "male"]
SITES = {"north": 900, "south": 700, "east": 600, "west": 500}


def draw(count, seed):
    """Return patients in years, mg/dL, g/dL, mmol/L and mmHg, and who of them died."""
    random = np.random.default_rng(seed)
    z = random.standard_normal((count, 5))
    columns = [64, 0, 12.5, 0.5, 125] + z * [13, 0.4, 1.8, 0.45, 20]
    columns[:, [1, 3]] = np.exp(columns[:, [1, 3]])
    died = z @ [0.9, 1.2, -0.7, 0.9, -0.5] - 1.6 > random.logistic(size=count)
    return np.column_stack([columns, random.integers(0, 2, count)]).astype("float32"), died.astype("int64")


def to_micromoles(features):
    return features * np.float32([1, 88.4, 1, 1, 1, 1])


def export(path, site, convert=np.asarray):
    features, labels = draw(SITES[site], list(site.encode()))
    np.savez(path, features=convert(features), labels=labels)


def build(features, labels):
    train, test = foedus.split_records(TensorDataset(torch.tensor(features), torch.tensor(labels)), [0.7, 0.3])
    return foedus.TorchTask(
        name="risk",
        model=lambda: nn.Sequential(foedus.Standardize(COLUMNS), nn.Linear(6, 16), nn.ReLU(), nn.Linear(16, 2)),
        loss=lambda model, batch: nn.functional.cross_entropy(model(batch[0]), batch[1]),
        metrics=foedus.PooledMetrics("multiclass", 2),
        train_data=lambda: train,
        test_data=lambda: test,
    )


def make(path):
    return build(**np.load(path))


def make_sites():
    """Return a task for each site. West measures creatinine in µmol/L."""
    drawn = {site: draw(200, index) for index, site in enumerate(SITES)}
    return {site: build(to_micromoles(x) if site == "west" else x, y) for site, (x, y) in drawn.items()}
