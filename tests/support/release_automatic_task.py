"""A network with held-out records, for recordings of the quickstart's plan and of adapted models."""

import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss


def draw_examples(seed):
    labels_N = torch.arange(300) % 2
    noise_ND = torch.randn(300, 4, generator=torch.Generator().manual_seed(seed))
    return torch.utils.data.TensorDataset(noise_ND + 1.5 * labels_N[:, None], labels_N)


def build_model():
    return torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 2))


def task_for(*, index):
    return foedus.TorchTask(
        name="toy",
        model=build_model,
        loss=ClassificationLoss(),
        train_data=lambda: draw_examples(index),
        test_data=lambda: draw_examples(100 + index),
        person=False,
    )
