"""A classifier for recordings of DP-SGD. Each of a site's 200 people has two examples."""

import foedus
import torch
from foedus.client_sdk.losses import ClassificationLoss


def draw_examples(seed):
    """Return features, labels and person IDs. The features are far from the origin, so training needs their mean."""
    people_N = torch.arange(400) // 2
    labels_N = people_N % 2
    noise_ND = torch.randn(400, 4, generator=torch.Generator().manual_seed(seed))
    return 10 + noise_ND + 3 * labels_N[:, None], labels_N, people_N


def build_model():
    layer = torch.nn.Linear(4, 2)
    torch.nn.init.normal_(layer.weight, std=0.01)
    return torch.nn.Sequential(layer)


def task_for(*, index):
    return foedus.TorchTask(
        name="toy",
        model=build_model,
        loss=ClassificationLoss(),
        train_data=lambda: torch.utils.data.TensorDataset(*draw_examples(index)),
        person=2,
    )
