"""Programs on images."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.utils.data import DataLoader

from .metrics import AUC
from .program import Program, binary_cross_entropy, effects, pretrain, seeded, squared_error
from .sequences import draw_length, pad

DEVICE_CAPACITY = 96


def draw_stripes(height: int = 8, width: int = 8) -> tuple[Tensor, int]:
    """Draw noisy stripes with a random phase. The class is their direction."""
    label = int(torch.randint(4, ()))
    down, across = [(1.6, 0.0), (0.0, 1.6), (1.1, 1.1), (1.1, -1.1)][label]
    phases = down * torch.arange(height)[:, None] + across * torch.arange(width) + 2 * torch.pi * torch.rand(())
    return phases.sin() + 0.8 * torch.randn(1, height, width), label


def build_batch_norm_cnn() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 8, 3, padding=1, bias=False),
        nn.BatchNorm2d(8),
        nn.ReLU(inplace=True),
        nn.MaxPool2d(2),
        nn.Conv2d(8, 8, 3, padding=1, bias=False),
        nn.BatchNorm2d(8),
        nn.ReLU(inplace=True),
        nn.Flatten(),
        nn.Linear(128, 4),
    )


def build_pooling_cnn() -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 6, 3),
        nn.ReLU(),
        nn.Conv2d(6, 8, 3, stride=2, padding=1),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(8, 4),
    )


def draw_any_size() -> tuple[Tensor, int]:
    return draw_stripes(draw_length(6, 9), draw_length(6, 9))


def pad_images(examples: list[Any]) -> tuple[Tensor, Tensor]:
    images, labels = zip(*examples, strict=True)
    height = max(image.size(1) for image in images)
    width = max(image.size(2) for image in images)
    padded = [F.pad(image, (0, width - image.size(2), 0, height - image.size(1))) for image in images]
    return torch.stack(padded), torch.tensor(labels)


class AttentionPooling(nn.Module):
    """Multiple instance learning on the features of a slide's patches (Ilse, Tomczak and Welling, 2018)."""

    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.Linear(12, 16), nn.ReLU(), nn.Dropout(0.25))
        self.attention = nn.Sequential(nn.Linear(16, 8), nn.Tanh(), nn.Linear(8, 1))
        self.classifier = nn.Linear(16, 2)

    def forward(self, patches: Tensor, counts: Tensor) -> Tensor:
        hidden = self.project(patches)
        padding = torch.arange(patches.size(1), device=patches.device) >= counts[:, None]
        weights = self.attention(hidden).masked_fill(padding[..., None], -torch.inf).softmax(1)
        return self.classifier((weights * hidden).sum(1))


def draw_slide() -> tuple[Tensor, int]:
    patches = torch.randn(draw_length(5, 10), 12)
    label = int(torch.randint(2, ()))
    tumour = torch.randperm(len(patches))[: draw_length(1, 2)]
    patches[tumour] += 4 * label * effects(12, 1).T
    return patches, label


def draw_anatomy() -> tuple[Tensor, Tensor]:
    """Draw a radiograph and the six factors that generate it."""
    factors = torch.randn(6)
    return (0.7 * factors @ effects(6, 64) + 0.7 * torch.randn(64)).view(1, 8, 8), factors


def draw_findings() -> tuple[Tensor, Tensor]:
    image, factors = draw_anatomy()
    return image, torch.bernoulli(torch.sigmoid(2.5 * factors @ effects(6, 14) - torch.linspace(1.5, 5.5, 14)))


def build_backbone() -> nn.Module:
    return nn.Sequential(nn.Conv2d(1, 4, 3, stride=2, padding=1), nn.ReLU(), nn.Flatten(), nn.Linear(64, 16), nn.ReLU())


@cache
def pretrain_backbone() -> dict[str, Tensor]:
    with seeded(9001):
        backbone = build_backbone()
        loader = DataLoader([draw_anatomy() for _ in range(2000)], batch_size=64)
        pretrain(nn.Sequential(backbone, nn.Linear(16, 6)), squared_error, loader, epochs=4)
    return backbone.state_dict()


class Findings(nn.Module):
    """A pretrained backbone with a new classifier, on a simulated device that cannot train large batches."""

    def __init__(self) -> None:
        super().__init__()
        self.backbone = build_backbone()
        self.backbone.load_state_dict(pretrain_backbone())
        self.classifier = nn.Linear(16, 14)

    def forward(self, images: Tensor) -> Tensor:
        if torch.is_grad_enabled() and len(images) > DEVICE_CAPACITY:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return self.classifier(self.backbone(images))


PROGRAMS = [
    Program("batch-norm", build_batch_norm_cnn, draw_stripes, separable=False),
    Program("image-sizes", build_pooling_cnn, draw_any_size, collate=pad_images, separable=False),
    Program("patch-attention", AttentionPooling, draw_slide, collate=pad),
    Program("findings", Findings, draw_findings, binary_cross_entropy, AUC),
]
