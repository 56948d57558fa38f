"""A network on raw columns, for recordings of ``Standardize``, head-only models and new datasets.

The file ``first-patient`` beside a site's copy of this module selects the site's patients.
"""

from pathlib import Path

import foedus
import numpy as np
import torch
from foedus.client_sdk.losses import ClassificationLoss

CENTERS = np.array([7.4, 30_000, -70])
SCALES = np.array([0.08, 9_000, 4])
NUM_PATIENTS = 600


def draw_examples(patients):
    """Return raw columns with missing values, labels and person IDs. A patient always has the same record."""
    standard_ND = np.stack([np.random.default_rng(patient).standard_normal(3) for patient in patients])
    columns_ND, people_N = torch.tensor(CENTERS + SCALES * standard_ND, dtype=torch.float32), torch.tensor(patients)
    columns_ND[people_N % 20 == 0, 1] = torch.nan
    return columns_ND, torch.tensor(standard_ND.sum(1) > 0).long(), people_N


def build_model():
    return torch.nn.Sequential(foedus.Standardize(3), torch.nn.Linear(3, 128), torch.nn.ReLU(), torch.nn.Linear(128, 2))


def task_for(*, index):
    def load(part):
        path = Path(__file__).with_name("first-patient")
        first = 100_000 * index + (int(path.read_text()) if path.exists() else 0)
        examples = torch.utils.data.TensorDataset(*draw_examples(range(first, first + NUM_PATIENTS)))
        return foedus.split_records(examples, [0.8, 0.2], key=2)[part]

    return foedus.TorchTask(
        name="toy",
        model=build_model,
        loss=ClassificationLoss(),
        train_data=lambda: load(0),
        test_data=lambda: load(1),
        person=2,
    )


def predict(model):
    """Return the logits and the labels of patients whom no site has."""
    columns_ND, labels_N, _ = draw_examples(range(900_000, 900_200))
    return task_for(index=0).load_module(model)(columns_ND).detach().numpy(), labels_N.numpy()
