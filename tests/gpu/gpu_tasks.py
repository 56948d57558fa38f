"""Tasks for the GPU tests: the other tests' models, with variants that are common in code written for a GPU."""

from collections import UserDict
from dataclasses import dataclass, replace

import cluster_models
import torch
from torch.nn.functional import cross_entropy
from torch.utils.data import default_collate

NUM_EXAMPLES = 22


@dataclass
class Pair:
    """A batch that moves itself to a device."""

    inputs: torch.Tensor
    targets: torch.Tensor

    def to(self, device, **options):
        return Pair(self.inputs.to(device, **options), self.targets.to(device, **options))


class Encoding(UserDict):
    """A mapping whose keys are also attributes, like a tokenizer's output."""

    inputs = property(lambda self: self["inputs"])
    targets = property(lambda self: self["targets"])


def collate_encoding(rows):
    return Encoding(zip(("inputs", "targets"), default_collate(rows), strict=True))


def attribute_loss(model, batch):
    return cluster_models.token_loss(model, (batch.inputs, batch.targets))


def example_losses(model, batch):
    logits, targets = model(batch[0]), batch[1]
    return cross_entropy(logits.flatten(0, -2), targets.flatten(), reduction="none").view(len(targets), -1).mean(1)


def make_task(model, device, variant):
    if variant == "ported":
        import ported_tasks

        return replace(ported_tasks.task(model), name="gpu", device=device)
    if variant == "huggingface":
        import huggingface

        return replace(huggingface.task(model, NUM_EXAMPLES), name="gpu", device=device)
    task = replace(cluster_models.task(model, NUM_EXAMPLES), name="gpu", device=device)
    match variant:
        case "plain":
            return task
        case "float32":
            return replace(task, model=lambda: cluster_models.build(model).float())
        case "example-losses":
            return replace(task, example_losses=example_losses)
        case "workers":  # on a GPU, the workers' batches are pinned
            return replace(task, num_workers=1, micro_batch_size=3)
        case "fp16":
            return replace(task, model=lambda: cluster_models.build(model).float(), precision="fp16")
        case "dataclass":
            return replace(task, collate=lambda rows: Pair(*default_collate(rows)), loss=attribute_loss)
        case "mapping":
            return replace(task, collate=collate_encoding, loss=attribute_loss)
        case "constant":  # the loss holds a tensor on the GPU, such as a prior
            prior = torch.linspace(0, 1, cluster_models.VOCABULARY, dtype=torch.float64).to(device)
            return replace(task, loss=lambda m, b: cross_entropy((m(b[0]) + prior).flatten(0, 1), b[1].flatten()))
        case "class-weights":
            weight = torch.linspace(1, 9, cluster_models.VOCABULARY, dtype=torch.float64).to(device)
            return replace(
                task,
                loss=lambda m, b: cross_entropy(m(b[0]).flatten(0, 1), b[1].flatten(), weight),
                public_class_weights=True,
            )
    raise ValueError(variant)
