"""One round of SGD or DP-SGD on encoded rows. Shape suffixes: R rows, I inputs."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from ....client_sdk.config.data_rules import get_data_rules
from ....client_sdk.task import DpSgdParameters, TrainingJob
from ....client_sdk.training.schedule import Indices, planned_steps, scheduled_rate
from ....errors import ConfigError, InvalidUpdate
from ....privacy.mechanisms import gaussian
from ....privacy.mechanisms.poisson import PoissonSampler
from ..model import BLOCK_ROWS, TabularModel
from ..network import Floats, Inputs, sum_gradients
from ..preprocessing import Classes

_FIXED = {"optimizer": "sgd", "momentum": 0, "max_seconds": None}


def require_supported(job: TrainingJob) -> None:
    """Raise ConfigError for a setting that this loop would ignore."""
    settings = [(f"training.{key}", getattr(job.training, key), value) for key, value in _FIXED.items()]
    for key, value, expected in (
        *settings,
        ("privacy.clipping", job.privacy.clipping if job.privacy else "flat", "flat"),
    ):
        if value != expected:
            raise ConfigError(f"the tabular task does not support {key} = {value!r}")


def choose_block_rows(*, private: bool) -> int:
    """Return the number of rows per forward pass."""
    if not private:
        return BLOCK_ROWS
    if get_data_rules().one_example_at_a_time:
        return 1
    return BLOCK_ROWS


def train_rows(
    model: TabularModel, inputs_RI: Inputs, targets_R: Floats, job: TrainingJob, private: DpSgdParameters | None
) -> tuple[TabularModel, int]:
    """Return the trained model and the number of steps.

    With ``private``, each step sums the clipped gradients of a Poisson sample and adds Gaussian noise. The sampling
    rate, the divisor and the number of steps all come from ``private``, so none depends on the true number of rows.

    Raises:
        InvalidUpdate: Training diverged.
    """
    layers, secret = [layer.copy() for layer in model.layers], gaussian.fresh_secret()
    classifies = isinstance(model.preprocessing.target, Classes)
    clip_norm = private.privacy.clip_norm if private else None
    num_steps, done = private.steps if private else planned_steps(job.training, len(targets_R)), 0
    block_rows = choose_block_rows(private=private is not None)
    for step, rows in zip(range(num_steps), _draw_batches(len(targets_R), job, private), strict=False):
        sums = [np.zeros_like(layer) for layer in layers]
        for start in range(0, len(rows), block_rows):
            if job.should_stop():
                return replace(model, layers=layers), done
            block = rows[start : start + block_rows]
            parts = sum_gradients(
                layers, inputs_RI[block], targets_R[block], classifies=classifies, clip_norm=clip_norm
            )
            sums = [total + part for total, part in zip(sums, parts, strict=True)]
        if private:
            _add_noise(sums, private, secret, step)
        divisor = float(private.batch_size if private else len(rows))
        if job.corrector:
            names = [f"layers.{index}" for index in range(len(layers))]
            terms = job.correct_gradients(dict(zip(names, layers, strict=True)), {})
            sums = [total + divisor * terms[name] for total, name in zip(sums, names, strict=True)]
        if (limit := job.training.max_gradient_norm) is not None:
            divisor = max(divisor, math.hypot(*map(np.linalg.norm, sums)) / limit)
        for layer, total in zip(layers, sums, strict=True):
            gradient = total / divisor
            gradient[:-1] += job.training.weight_decay * layer[:-1]
            layer -= scheduled_rate(job, step, num_steps) * gradient
        job.report(done := step + 1)
    if not all((np.abs(layer) < np.finfo(np.float32).max).all() for layer in layers):
        raise InvalidUpdate("training diverged", hint="lower training.learning_rate")
    return replace(model, layers=layers), done


def _draw_batches(num_rows: int, job: TrainingJob, private: DpSgdParameters | None) -> Iterator[Indices]:
    if private:
        sampler = PoissonSampler(max(1, num_rows), private.sampling_probability)
        while True:
            yield sampler.draw()[:num_rows]
    rng = np.random.default_rng(job.seed)
    while True:
        yield from np.array_split(rng.permutation(num_rows), -(-num_rows // job.training.batch_size))


def _add_noise(sums: list[Floats], private: DpSgdParameters, secret: bytes, step: int) -> None:
    size = sum(total.size for total in sums)
    deviation = gaussian.deviation(private.noise_multiplier, private.privacy.clip_norm, size)
    for index, total in enumerate(sums):
        flat = total.reshape(-1)
        gaussian.to_grid(flat, deviation)
        gaussian.add_noise(flat, secret, f"{step}/{index}")
        gaussian.from_grid(flat, deviation)
        sums[index] = flat.reshape(total.shape)
