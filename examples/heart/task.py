"""The PyTorch task that each hospital trains. In ``site.toml``::

[tasks.heart]
entry = "foedus.examples.heart.task:task_for"
parameters = { hospital = "cleveland" }
"""

from __future__ import annotations

import numpy as np

from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import Tensor, nn
    from torch.nn.functional import binary_cross_entropy_with_logits
    from torch.utils.data import TensorDataset

from ...client_sdk.tasks.pooled_metrics import PooledMetrics
from ...client_sdk.tasks.torch_task import TorchTask
from ...models.modelfile import Model
from .data import NUM_FEATURES, Patients, split_patients
from .model import HeartModel
from .scaling import UNSCALED, Scaling

metrics = PooledMetrics("binary")


def task_for(*, hospital: str, split: int = 0) -> TorchTask:
    """Create the heart task for one hospital.

    Args:
        hospital: "cleveland", "hungary", "switzerland" or "va-long-beach".
        split: The seed of the train/test split.
    """
    return heart_task(*split_patients(hospital, split))


def heart_task(training: Patients, test: Patients, scaling: Scaling = UNSCALED) -> TorchTask:
    """Create the heart task for the given patients. The initial model stores the scaling."""
    return TorchTask(
        name="heart",
        model=lambda: HeartModel(scaling),
        loss=loss,
        example_losses=example_losses,
        train_data=lambda: dataset(training),
        test_data=lambda: dataset(test),
        metrics=metrics,
        person=False,  # the source lists each patient once
        equal_rows="patients",
    )


def initial_model(scaling: Scaling, seed: int) -> Model:
    """Create the initial model of a run with the given feature scaling."""
    empty = Patients(np.zeros((0, NUM_FEATURES), np.float32), np.zeros(0, np.float32))
    return heart_task(empty, empty, scaling).initial(seed)


def loss(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return the mean binary cross-entropy of a (features, disease) batch."""
    features_BF, disease_B = batch
    return binary_cross_entropy_with_logits(model(features_BF), disease_B)


def example_losses(model: nn.Module, batch: list[Tensor]) -> Tensor:
    """Return each patient's binary cross-entropy, which lets DP-SGD process whole batches."""
    features_BF, disease_B = batch
    return binary_cross_entropy_with_logits(model(features_BF), disease_B, reduction="none")


def dataset(patients: Patients) -> TensorDataset:
    """Convert patients to a dataset of (features, disease) tensors."""
    return TensorDataset(torch.from_numpy(patients.features_NF), torch.from_numpy(patients.disease_N))
