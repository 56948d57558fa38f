"""The server's view of a single-example gradient under each defence.

Shape suffixes: N images, P pixels, D parameters.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from ...client_sdk.dpsgd.mechanism import GaussianNoise
from ...client_sdk.dpsgd.paths.clipper import GhostClipper
from ...client_sdk.dpsgd.paths.clipping import ClipBound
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
    """Return the unprotected gradient."""
    return clipped_gradient(module, digits, index, clip_norm=1e9)


def clipped_gradient(module: nn.Module, digits: Digits, index: int, *, clip_norm: float = CLIP_NORM) -> Gradients:
    """Return the clipped gradient without noise."""
    one = slice(index, index + 1)

    def losses() -> Tensor:
        return cross_entropy(module(digits.pictures_NP[one]), digits.labels_N[one], reduction="none")

    return GhostClipper(module)(losses, 1, ClipBound(clip_norm)).sums


def noisy_gradient(module: nn.Module, digits: Digits, index: int, *, noise_multiplier: float = 1.0) -> Gradients:
    """Return the clipped and noised gradient of one DP-SGD step."""
    sums, noise = clipped_gradient(module, digits, index), GaussianNoise()
    std = deviation(noise_multiplier, CLIP_NORM, sum(value.numel() for value in sums.values()))
    return {name: noise.add(value, std, step=0, name=name) for name, value in sums.items()}


def mean_gradient(module: nn.Module, digits: Digits, index: int) -> Gradients:
    """Return the mean gradient of ten sites with one image each, as secure aggregation reveals it."""
    total = len(digits.labels_N)
    sites = [raw_gradient(module, digits, (index + other) % total) for other in range(SITES)]
    return {name: torch.stack([site[name] for site in sites]).mean(0) for name in sites[0]}


def masked_gradient(module: nn.Module, digits: Digits, index: int) -> Gradients:
    """Return one site's quantised, pairwise-masked upload to a secure aggregation of ten sites."""
    gradients = clipped_gradient(module, digits, index)
    flat_D = torch.cat([value.flatten() for value in gradients.values()]).numpy()
    scale = choose_scale(SITES, CLIP_NORM)
    masked_D = quantise(flat_D, scale=scale, clip_norm=CLIP_NORM, ring=Ring.W32, seed=_draw_seed())
    apply_masks(
        masked_D, add=[_draw_seed() for _ in range(SITES // 2)], subtract=[_draw_seed() for _ in range(SITES // 2)]
    )
    decoded_D = torch.from_numpy((masked_D.view(Ring.W32.signed) / scale).astype(np.float32))
    parts = torch.split(decoded_D, [value.numel() for value in gradients.values()])
    return {name: part.reshape(value.shape) for (name, value), part in zip(gradients.items(), parts, strict=True)}


def _draw_seed() -> Secret:
    return Secret(os.urandom(SEED_BYTES))
