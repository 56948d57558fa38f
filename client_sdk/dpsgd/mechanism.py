"""What a step of DP-SGD lets out of its examples: the noised sum of clipped gradients, and the bound that follows.

Gaussian noise on a grid, from a secret stream that nothing repeats.
"""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass, field

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes
from torch import Tensor

from ...privacy.mechanisms.adaptive_clipping import adapt_clip_norm, count_deviation, sum_multiplier
from ...privacy.mechanisms.gaussian import CHUNK, GRID_STEPS, deviation, fresh_secret
from ..task import DpSgdParameters
from .clipping import ClipBound


@dataclass(frozen=True, slots=True)
class GaussianNoise:
    """Adds noise to sums; every step, name and shard has a stream of its own (AES-256 in counter mode).

    Whoever shares the secret adds the same noise under the same name, so replicas stay equal. It must be new whenever
    steps may be counted from the start again: in every round, and where training goes on from a checkpoint.

    The sum is rounded to a grid of standard deviation * 2^-30, and a whole number of grid steps is added: a Gaussian
    in double precision, rounded. So all sums give the same set of values, and which of them float arithmetic leaves
    out says nothing (Mironov 2012, "On significance of the least significant bits for differential privacy"). The
    Gaussian is made of 64-bit words (Box and Muller 1958); tails end beyond 9.4 standard deviations.
    """

    secret: bytes = field(default_factory=fresh_secret, repr=False)

    def add(self, sums: Tensor, deviation: float, *, step: int, name: str, shard: int = 0) -> Tensor:
        """``sums`` with noise of this standard deviation on every coordinate, of the same shape, dtype and device."""
        grid = deviation / GRID_STEPS
        flat = sums.detach().to("cpu").flatten()
        noised, stream = torch.empty_like(flat), self._stream(step, name, shard)
        for start in range(0, len(flat), CHUNK):
            places = flat[start : start + CHUNK].to(torch.float64).div(grid).round_()
            places += _gaussian(stream, len(places)).mul_(GRID_STEPS).round_()
            noised[start : start + CHUNK] = places.mul_(grid)
        return noised.reshape(sums.shape).to(sums.device)

    def _stream(self, step: int, name: str, shard: int) -> CipherContext:
        key = hashlib.blake2b(f"{step}/{shard}/{name}".encode(), key=self.secret, digest_size=32).digest()
        return Cipher(algorithms.AES256(key), modes.CTR(bytes(16))).encryptor()


def _gaussian(stream: CipherContext, count: int) -> Tensor:
    """Standard normal values, float64 [count]. In torch, which takes half the time of numpy."""
    half = (count + 1) // 2
    signed = torch.from_numpy(np.frombuffer(stream.update(bytes(16 * half)), dtype="<i8").astype(np.float64))
    radii = signed[:half].abs_().add_(0.5).mul_(2.0**-63).log_().mul_(-2).sqrt_()
    angles = signed[half:].mul_(math.pi * 2.0**-63)
    return torch.cat([angles.cos().mul_(radii), angles.sin_().mul_(radii)])[:count]


COUNT_STREAM = "examples within the bound"  # has a stream of noise of its own; no parameter's name has spaces


@dataclass(slots=True)
class DpSgdMechanism:
    """Noises a step's sums as the site agreed to; all processes that share the noise's secret get the same.

    Attributes:
        terms: what the site agreed to.
        noise: from a secret that is new for the round, and wherever training goes on from a checkpoint.
        clip_norm: the bound of the next step.
    """

    terms: DpSgdParameters
    noise: GaussianNoise
    clip_norm: float = field(init=False)

    def __post_init__(self) -> None:
        self.clip_norm = self.terms.privacy.clip_norm

    @property
    def bound(self) -> ClipBound:
        """What the next step's gradients are clipped to."""
        return ClipBound(self.clip_norm, self.terms.privacy.clipping == "per-layer")

    def deviation(self, num_coordinates: int) -> float:
        """The standard deviation of the noise on every coordinate of a step's sum, which has so many in all."""
        noise_multiplier = self.terms.noise_multiplier
        if self.terms.privacy.clipping == "adaptive":
            noise_multiplier = sum_multiplier(noise_multiplier, self.terms.batch_size)
        return deviation(noise_multiplier, self.clip_norm, num_coordinates)

    def gradient(self, sums: Tensor, deviation: float, *, step: int, name: str, shard: int = 0) -> Tensor:
        """One parameter's gradient, or a shard of it: the noised sum over the public batch size."""
        return self.noise.add(sums, deviation, step=step, name=name, shard=shard).div_(self.terms.batch_size)

    def adapt(self, step: int, within: int, drawn: int) -> None:
        """Let an adaptive bound follow a step's norms: of ``drawn`` examples ``within`` were no longer than it."""
        privacy = self.terms.privacy
        if privacy.clipping != "adaptive":
            return
        # every example adds ±1/2, so that the count's sensitivity is 1/2
        count = torch.tensor([within - drawn / 2], dtype=torch.float64)
        noised = self.noise.add(count, count_deviation(self.terms.batch_size), step=step, name=COUNT_STREAM)
        fraction = 0.5 + float(noised) / self.terms.batch_size
        self.clip_norm = adapt_clip_norm(self.clip_norm, fraction, privacy.quantile, privacy.clip_learning_rate)
