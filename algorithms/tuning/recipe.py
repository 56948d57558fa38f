"""The formulas that turn a task's scales and its noise into clip norms and step lengths.

Each group of tensors moves by its *step length* times the noisy mean of its clipped gradients, in units of its clip
norm. A step of length loss / gradient norm would remove one record's loss to first order, so that ratio is the unit in
which a step is bounded. The scales of the features and of the loss then cancel. See docs/design/private-tuning.md.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass

from ...models.structure import Structure

# Shares of the squared sensitivity. The head's weight has the rest.
BIAS_SHARE = 0.11
BODY_SHARE, ADAPTER_SHARE = 0.4, 0.1
SMALL_NETWORK_SHARES = {"body": 0.76, "head": 0.19, "bias": 0.05}  # its head has only a few values to learn

CLIP_FACTOR = 0.7  # of the typical initial gradient norm
BIAS_CLIP_FACTOR = 2.2  # of the typical initial error: a binary log loss is then never clipped
NOISE_TOLERANCE = 0.7  # how far the noise of all steps may move a record's loss, relative to the initial loss
BIAS_NOISE_TOLERANCE = 0.5
LONGEST_STEP, LONGEST_BIAS_STEP = 8.0, 2.2  # gradient descent oscillates with longer ones

# Beyond these multiples of the body's norm, its gradient no longer predicts the loss.
BODY_STEP, BODY_NOISE = 0.3, 2.0
# If the noise of a whole body is shorter than this, in clip norms, later steps undo most of it.
CORRECTED_NOISE, MAX_NOISE_ALLOWANCE = 24.0, 2.5
LONGEST_ALLOWED_STEP = 4.0  # the allowance stays clear of the bound on stability
LEAST_GROWING_INPUT = 2.0  # the norm that a head's input is assumed to reach if the body trains from scratch

# Without a head, LoRA must do all the learning. It has to outgrow its initial norm, but can remove only a small part
# of a language model's loss. So its bounds are wider in units of that norm, and narrower in units of the loss.
LORA_STEP, LORA_NOISE = 1.0, 7.0
LONGEST_LORA_STEP, LORA_NOISE_TOLERANCE = 2.0, 0.05
LORA_GRADIENT_GROWTH = 2.0  # A has no gradient while B is zero, so the first measurement is too low
FROZEN_A_GROWTH = 4.0  # B alone must make up for the growth of both factors


@dataclass(frozen=True, slots=True)
class GroupSettings:
    """A group's bound on a record's gradient, and the length of its steps."""

    clip_norm: float
    step: float


@dataclass(frozen=True, slots=True)
class Body:
    """The number of values in the body, and the norm against which its steps are measured.

    ``has_trained`` is false when the first settings are chosen.
    """

    size: int
    norm: float
    has_trained: bool = True


def divide_sensitivity(structure: Structure) -> dict[str, float]:
    """Return each group's bound as a fraction of the total one. The squares add up to 1."""
    if structure.head is None:
        return {"body": 1.0}
    if structure.is_small_network:
        return {group: math.sqrt(share) for group, share in SMALL_NETWORK_SHARES.items()}
    body = 0.0 if not structure.body else ADAPTER_SHARE if structure.has_frozen_part else BODY_SHARE
    bias = BIAS_SHARE if structure.has_bias else 0.0
    squares = {"body": (1 - bias) * body, "head": (1 - bias) * (1 - body), "bias": bias}
    return {group: math.sqrt(squares[group]) for group in structure.groups}


def choose_settings(
    structure: Structure,
    norms: Mapping[str, float],
    noise: float,
    body: Body,
    share: float = 1.0,
    longest: float = LONGEST_STEP,
) -> dict[str, GroupSettings]:
    """Return the settings of each group.

    Args:
        norms: The typical norms, as in ``Scales``.
        noise: The standard deviation of the noise in the sum of all steps' mean gradients, in units of the clip norm.
        share: The records' mean share of the clip norm. It shortens the mean gradient, but not the noise.
        longest: The bound on the length of a weight's step.
    """
    error, loss, settings = norms["error"], norms["loss"], {}
    if structure.is_lora_only:
        return {"body": _choose_lora_settings(loss, norms["body"], noise, body, share)}
    for group, fraction in divide_sensitivity(structure).items():
        own_noise = noise / fraction
        if group == "bias":
            length = min(LONGEST_BIAS_STEP / share, BIAS_NOISE_TOLERANCE / own_noise)
            settings[group] = GroupSettings(BIAS_CLIP_FACTOR * error, length * loss / error)
            continue
        gradient_norm = error * norms[group]
        allowance = _choose_noise_allowance(structure, noise, body) if group == "body" else 1.0
        length = NOISE_TOLERANCE / own_noise
        length = max(length, min(allowance**2 * length, LONGEST_ALLOWED_STEP))
        step = min(longest / share, length) * loss / gradient_norm
        if group == "body":
            by_noise = allowance * BODY_NOISE * body.norm / (own_noise * math.sqrt(body.size))
            step = min(step, BODY_STEP * body.norm / share, by_noise)
        elif structure.body and not structure.has_frozen_part:
            step *= min(1.0, norms[group] / LEAST_GROWING_INPUT)
        settings[group] = GroupSettings(CLIP_FACTOR * gradient_norm, step)
    if structure.body and structure.head and not structure.has_bias:
        # Without centring, a higher learning rate in the body would shift the mean output faster than the head follows.
        own, head = settings["body"], settings["head"]
        settings["body"] = GroupSettings(own.clip_norm, min(own.step, own.clip_norm * head.step / head.clip_norm))
    return settings


def _choose_noise_allowance(structure: Structure, noise: float, body: Body) -> float:
    """Return the factor by which a small network may exceed the bounds on its noise."""
    if structure.has_frozen_part or not structure.is_observed:
        return 1.0
    return min(max(1.0, CORRECTED_NOISE / (noise * math.sqrt(body.size))), MAX_NOISE_ALLOWANCE)


def _choose_lora_settings(loss: float, gradient_norm: float, noise: float, body: Body, share: float) -> GroupSettings:
    by_loss = min(LONGEST_LORA_STEP / share, LORA_NOISE_TOLERANCE / noise) * loss / gradient_norm
    if not body.has_trained:
        by_loss /= LORA_GRADIENT_GROWTH
    by_norm = min(LORA_STEP / share, LORA_NOISE / (noise * math.sqrt(body.size))) * body.norm
    return GroupSettings(CLIP_FACTOR * gradient_norm, min(by_loss, by_norm))
