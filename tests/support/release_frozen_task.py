"""A NumPy task with a large frozen base.

The base has many small tensors, so that a header per tensor would exceed the traffic bound. Every frozen value affects
the update, so a wrong base gives a wrong model.
"""

from pathlib import Path

import foedus
import numpy as np
from foedus.models.layout import Role

NUM_TRAINED = 1000
NUM_LAYERS = 500
TRAINED_BYTES = 4 * NUM_TRAINED
BOUND_BYTES = 1.1 * TRAINED_BYTES + 64_000
EMBEDDING_BYTES = 3 << 20
HEAD_BYTES = 4 * 64


def save_pretrained(path, seed=0):
    """Write the embedding, which stands for the files of a pretrained model."""
    np.save(path, np.random.default_rng(seed).random(EMBEDDING_BYTES // 4, np.float32))
    return path


def compute_target(arrays, index):
    layers = sum(float(array.sum()) for name, array in arrays.items() if name.startswith("base_model"))
    return (arrays["embedding"][:NUM_TRAINED] + arrays["head"].mean() + 1e-6 * layers + index) / 100


def task_for(*, pretrained, index=0):
    layers = {
        f"base_model.model.encoder.layer.{number}.attention.self.query.base_layer.weight": np.float32([number, 1])
        for number in range(NUM_LAYERS)
    }

    def initial(seed):
        head = np.random.default_rng(seed).random(HEAD_BYTES // 4, np.float32)
        weights = np.full(NUM_TRAINED, seed / 1000, np.float32)
        return {"w": weights, "embedding": np.load(Path(pretrained)), "head": head, **layers}

    return foedus.ArrayTask(
        name="toy",
        initial=initial,
        train=lambda arrays, job: ({"w": (arrays["w"] + compute_target(arrays, index)) / 2}, 10, {"loss": 1.0}),
        evaluate=lambda arrays: (10, {"loss": float(compute_target(arrays, 0)[0])}),
        roles=dict.fromkeys(["embedding", "head", *layers], Role.FROZEN),
    )


def reference(initial, indices, rounds):
    """Compute FedAvg from the whole model ``initial`` in closed form."""
    arrays = {name: np.frombuffer(raw, np.float32) for name, raw in initial.frozen.items()}
    target_D = np.mean([compute_target(arrays, index) for index in indices], axis=0)
    return target_D + (initial.trainable_D - target_D) / 2**rounds
