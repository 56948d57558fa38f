"""A NumPy image classifier with one hidden layer, so that a benchmark's sites start without PyTorch.

Shape suffixes: B examples, P pixels, H hidden units, K classes.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from foedus import ArrayTask

HIDDEN, CLASSES = 64, 10


def write_shards(folder: Path, data: str, sites: int) -> list[Path]:
    """Write each site's file of an image dataset. The labels are skewed by Dirichlet(0.5)."""
    from foedus.simulations.datasets.images import load_images
    from foedus.simulations.partitions import dirichlet

    images, paths = load_images(data), [folder / f"{index}.npz" for index in range(sites)]
    train, test = images.train, images.test
    for index, rows in enumerate(dirichlet(train.labels_N, sites, np.random.default_rng(0), 0.5)):
        held_out = {"test_pixels": test.pixels_NP[index::sites], "test_labels": test.labels_N[index::sites]}
        np.savez(paths[index], pixels=train.pixels_NP[rows], labels=train.labels_N[rows], **held_out)
    return paths


def make_task(data: str) -> ArrayTask:
    """Create the task for a ``.npz`` file with ``pixels``, ``labels``, ``test_pixels`` and ``test_labels``."""
    with np.load(data) as file:
        arrays = dict(file)
    num_examples, num_pixels = arrays["pixels"].shape

    def initial(seed: int) -> dict[str, Any]:
        rng, model = np.random.default_rng(seed), {}
        for layer, shape in (("1", (num_pixels, HIDDEN)), ("2", (HIDDEN, CLASSES))):
            for name, size in (("w", shape), ("b", shape[1])):
                model[name + layer] = (rng.uniform(-1, 1, size) / shape[0] ** 0.5).astype(np.float32)
        return model

    def forward(model: dict[str, Any], pixels_BP: Any) -> tuple[Any, Any]:
        hidden_BH = np.maximum(pixels_BP @ model["w1"] + model["b1"], 0)
        return hidden_BH, hidden_BH @ model["w2"] + model["b2"]

    def train(model: dict[str, Any], job: Any) -> tuple[dict[str, Any], int]:
        rng, settings = np.random.default_rng(job.seed), job.training
        for _ in range(settings.steps):
            rows_B = rng.integers(num_examples, size=settings.batch_size)
            pixels_BP = arrays["pixels"][rows_B]
            hidden_BH, logits_BK = forward(model, pixels_BP)
            error_BK = np.exp(logits_BK - logits_BK.max(1, keepdims=True))
            error_BK /= error_BK.sum(1, keepdims=True)
            error_BK[np.arange(len(rows_B)), arrays["labels"][rows_B]] -= 1
            error_BK *= settings.learning_rate / len(rows_B)
            error_BH = (error_BK @ model["w2"].T) * (hidden_BH > 0)
            for layer, inputs, error in (("1", pixels_BP, error_BH), ("2", hidden_BH, error_BK)):
                model["w" + layer] -= inputs.T @ error
                model["b" + layer] -= error.sum(0)
        return model, num_examples

    def evaluate(model: dict[str, Any]) -> tuple[int, dict[str, float]]:
        correct_B = forward(model, arrays["test_pixels"])[1].argmax(1) == arrays["test_labels"]
        return len(correct_B), {"accuracy": float(correct_B.mean())}

    return ArrayTask(name="dense", initial=initial, train=train, evaluate=evaluate)
