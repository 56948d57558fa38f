"""Gaussian mechanism of DP-SGD: cryptographically secure noise and adaptive clipping."""

from __future__ import annotations

import hashlib
import itertools
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

import torch
from torch import Tensor

from ...privacy.mechanisms.adaptive_clipping import adapt_clip_norm, count_deviation, sum_multiplier
from ...privacy.mechanisms.gaussian import GRID_STEPS, deviation, fresh_secret
from ..task import DpSgdParameters
from .noise.buckets import Partition, plan_buckets
from .noise.generators import add_on_cpu, add_on_gpu
from .paths.clipping import ClipBound


@dataclass(frozen=True, slots=True)
class GaussianNoise:
    """Gaussian noise from a separate cryptographic stream for each step, name and shard.

    Ranks that share the secret can add identical noise to copies of a value. Otherwise each instance needs a fresh
    secret, since all count their steps from 0.

    Both the sum and the float64 noise are rounded to a grid of 2^-30 standard deviations. The set of possible outputs
    is then independent of the sum, which prevents floating-point attacks (Mironov 2012, "On significance of the least
    significant bits for differential privacy"). Samples come from 64-bit integers (Box and Muller 1958), so the tails
    are cut off at about 9.4 standard deviations.

    The device that holds the sums generates the noise. A CPU and a GPU get different noise from the same secret.
    """

    secret: bytes = field(default_factory=fresh_secret, repr=False)
    _steps: Iterator[int] = field(default_factory=itertools.count, init=False, repr=False, compare=False)
    _process: int = field(default_factory=os.getpid, init=False, repr=False, compare=False)

    def claim_step(self) -> int:
        """Return a step number that has not been returned before, so that a repeated step gets new noise.

        Raises:
            RuntimeError: This is a copy in a forked process, which would repeat the noise of the original.
        """
        if os.getpid() != self._process:
            raise RuntimeError(
                "DP-SGD cannot continue in a forked process, which would reuse its parent's noise. "
                "Fork before training starts."
            )
        return next(self._steps)

    def add(self, sums: Tensor, deviation: float, *, step: int, name: str, shard: int = 0) -> Tensor:
        """Return ``sums`` plus noise with standard deviation ``deviation``, keeping shape, dtype and device."""
        key = hashlib.blake2b(f"{step}/{shard}/{name}".encode(), key=self.secret, digest_size=32).digest()
        add = add_on_gpu if sums.is_cuda else add_on_cpu
        return add(sums.detach().flatten(), key, float(deviation) / GRID_STEPS).reshape(sums.shape)


COUNT_STREAM = "examples within the bound"  # noise stream label; the spaces set it apart from bucket names


@dataclass(slots=True)
class DpSgdMechanism:
    """Noise addition and clip norm adaptation for the steps of one round.

    Attributes:
        terms: The DP-SGD parameters that were charged to the ledger.
        noise: Noise source with a fresh secret.
        partition: The part of the noise that this process adds.
        clip_norm: Clip norm of the next step.
    """

    terms: DpSgdParameters
    noise: GaussianNoise
    partition: Partition = field(default_factory=Partition)
    clip_norm: float = field(init=False)

    def __post_init__(self) -> None:
        self.clip_norm = self.terms.privacy.clip_norm

    @property
    def bound(self) -> ClipBound:
        """Clipping bound of the next step."""
        return ClipBound(self.clip_norm, self.terms.privacy.clipping == "per-layer")

    def deviation(self, num_coordinates: int) -> float:
        """Return the noise standard deviation for a model with ``num_coordinates`` trainable values."""
        noise_multiplier = self.terms.noise_multiplier
        if self.terms.privacy.clipping == "adaptive":
            noise_multiplier = sum_multiplier(noise_multiplier, self.terms.batch_size)
        return deviation(noise_multiplier, self.clip_norm, num_coordinates)

    @contextmanager
    def prepare_noise(self, shards: Mapping[str, Tensor]) -> Iterator[Callable[[dict[str, Tensor], float], None]]:
        """Yield ``add_noise(sums, deviation)``, which sums over the replicas and adds one step's noise, in place.

        ``shards`` is this process's part of each trainable parameter, and gives the shapes of the sums. A second call
        raises IndexError.
        """
        unused_steps = [self.noise.claim_step()]

        def add_noise(sums: dict[str, Tensor], deviation: float) -> None:
            step = unused_steps.pop()
            for name in shards:
                sums[name] = sums[name].contiguous()
            for bucket in plan_buckets(shards, self.partition):
                part = self.partition.reduce_scatter(bucket.pack(sums))
                part = self.noise.add(part, deviation, step=step, name=bucket.name, shard=bucket.shard)
                bucket.unpack(self.partition.all_gather(part), sums)

        yield add_noise

    def adapt(self, within: int, drawn: int) -> None:
        """Update an adaptive clip norm, given that ``within`` of the ``drawn`` examples were not clipped."""
        privacy, step = self.terms.privacy, self.noise.claim_step()
        # Each example contributes ±1/2, so the count has sensitivity 1/2.
        count = torch.tensor([within - drawn / 2], dtype=torch.float64)
        noised = self.noise.add(count, count_deviation(self.terms.batch_size), step=step, name=COUNT_STREAM)
        fraction = 0.5 + float(noised) / self.terms.batch_size
        self.clip_norm = adapt_clip_norm(self.clip_norm, fraction, privacy.quantile, privacy.clip_learning_rate)
