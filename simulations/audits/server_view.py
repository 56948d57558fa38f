"""What the server sees of one site's step on one picture, under each protection."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from ...client_sdk.dpsgd.clipper import GhostClipper
from ...client_sdk.dpsgd.clipping import ClipBound
from ...client_sdk.dpsgd.mechanism import GaussianNoise
from ...privacy.mechanisms.gaussian import deviation
from ...privacy.secagg.crypto.prg import SEED_BYTES, Ring, apply_masks
from ...privacy.secagg.crypto.quantise import choose_scale, quantise
from ...privacy.secrets import Secret
from .digits import Digits

CLIP_NORM = 1.0
SITES = 10

Gradients = Mapping[str, Tensor]
ServerView = Callable[[nn.Module, Digits, int], Gradients]


def raw_gradient(module: nn.Module, digits: Digits, index: int) -> Gradients:
    """The gradient as it is."""
    return clipped_gradient(module, digits, index, clip_norm=1e9)


def clipped_gradient(module: nn.Module, digits: Digits, index: int, *, clip_norm: float = CLIP_NORM) -> Gradients:
    """Scaled back to the clip norm, as before noise."""
    one = slice(index, index + 1)

    def losses() -> Tensor:
        return cross_entropy(module(digits.pictures_NP[one]), digits.labels_N[one], reduction="none")

    return GhostClipper(module)(losses, 1, ClipBound(clip_norm)).sums


def noisy_gradient(module: nn.Module, digits: Digits, index: int, *, noise_multiplier: float = 1.0) -> Gradients:
    """As a step of DP-SGD."""
    sums, noise = clipped_gradient(module, digits, index), GaussianNoise()
    spread = deviation(noise_multiplier, CLIP_NORM, sum(value.numel() for value in sums.values()))
    return {name: noise.add(value, spread, step=0, name=name) for name, value in sums.items()}


def mean_gradient(module: nn.Module, digits: Digits, index: int) -> Gradients:
    """The mean over ten sites, each with a picture: all that the server learns from a secure sum."""
    total = len(digits.labels_N)
    sites = [raw_gradient(module, digits, (index + other) % total) for other in range(SITES)]
    return {name: torch.stack([site[name] for site in sites]).mean(0) for name in sites[0]}


def masked_gradient(module: nn.Module, digits: Digits, index: int) -> Gradients:
    """What this site alone sends into a secure sum of ten: whole numbers under a mask for each of the others."""
    gradients = clipped_gradient(module, digits, index)
    flat_D = torch.cat([value.flatten() for value in gradients.values()]).numpy()
    scale = choose_scale(SITES, CLIP_NORM, weighted=False)
    words_D = quantise(flat_D, scale=scale, clip_norm=CLIP_NORM, ring=Ring.W32, seed=_seed())
    apply_masks(words_D, add=[_seed() for _ in range(SITES // 2)], subtract=[_seed() for _ in range(SITES // 2)])
    read_D = torch.from_numpy((words_D.view(Ring.W32.signed) / scale).astype(np.float32))
    parts = torch.split(read_D, [value.numel() for value in gradients.values()])
    return {name: part.reshape(value.shape) for (name, value), part in zip(gradients.items(), parts, strict=True)}


def _seed() -> Secret:
    return Secret(os.urandom(SEED_BYTES))
