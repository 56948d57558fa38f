"""Test the federated model, and train the same model without privacy: on the pooled data, and at single sites.

Shape suffixes: N diagnoses, T tokens, H hidden values.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import torch
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, TensorDataset

from .data import Diagnosis
from .model import Classifier, SharedBase

BATCH_SIZE, EPOCHS, MIN_STEPS = 32, 3, 100
POOLED_RATE, ALONE_RATE = 3e-3, 3e-2  # the best of four learning rates on the validation split
NUM_ALONE = 10  # sites that are trained alone, evenly spaced by size


def encode(base: SharedBase, diagnoses: Sequence[Diagnosis]) -> TensorDataset:
    """Return the frozen encoder's outputs and the chapters."""
    encoder, (tokens_NT, mask_NT, chapters_N) = base.build().encoder, base.tokenize(diagnoses).tensors
    batches = zip(torch.split(tokens_NT, 128), torch.split(mask_NT, 128), strict=True)
    pooled_NH = torch.cat([encoder(*batch) for batch in batches])
    return TensorDataset(pooled_NH, chapters_N)


@torch.no_grad()
def measure_accuracy(classifier: Classifier, test: TensorDataset) -> float:
    """Return the fraction of the encoded diagnoses whose chapter the classifier predicts."""
    pooled_NH, chapters_N = test.tensors
    return float((classifier(pooled_NH).argmax(1) == chapters_N).float().mean())


def measure_baselines(
    base: SharedBase, sites: Mapping[str, Sequence[Diagnosis]], test: TensorDataset
) -> dict[str, float]:
    """Return the accuracy of pooled training, and the mean and the best accuracy of ``NUM_ALONE`` single sites."""
    datasets = sorted((encode(base, diagnoses) for diagnoses in sites.values()), key=len)
    ranks = [round(number * (len(datasets) - 1) / (NUM_ALONE - 1)) for number in range(NUM_ALONE)]
    alone = [measure_accuracy(train(base, datasets[rank], ALONE_RATE), test) for rank in ranks]
    pooled = measure_accuracy(train(base, ConcatDataset(datasets), POOLED_RATE), test)
    return {"alone": sum(alone) / len(alone), "best_alone": max(alone), "pooled": pooled}


def train(base: SharedBase, data: Dataset[tuple[torch.Tensor, ...]], rate: float) -> Classifier:
    """Train a new classifier on encoded diagnoses, with AdamW and a linear decay."""
    classifier = base.build().classifier
    loader = DataLoader(data, BATCH_SIZE, shuffle=True, generator=torch.Generator().manual_seed(0))
    epochs = max(EPOCHS, math.ceil(MIN_STEPS / len(loader)))
    optimizer = torch.optim.AdamW([weight for weight in classifier.parameters() if weight.requires_grad], rate)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, epochs * len(loader))
    for _ in range(epochs):
        for pooled, chapters in loader:
            optimizer.zero_grad()
            nn.functional.cross_entropy(classifier(pooled), chapters).backward()  # type: ignore[no-untyped-call]
            optimizer.step()
            schedule.step()
    return classifier
