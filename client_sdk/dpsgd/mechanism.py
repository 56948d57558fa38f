"""Gaussian mechanism of DP-SGD: cryptographically secure noise and adaptive clipping."""

from __future__ import annotations

import hashlib
import itertools
import math
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field

import torch
from cryptography.hazmat.primitives.ciphers import Cipher, CipherContext, algorithms, modes
from torch import Tensor

from ...privacy.mechanisms.adaptive_clipping import adapt_clip_norm, count_deviation, sum_multiplier
from ...privacy.mechanisms.gaussian import CHUNK, GRID_STEPS, deviation, fresh_secret
from ..task import DpSgdParameters
from .noise.buckets import Bucket, Partition, plan_buckets
from .noise.keystream import MAX_WORDS, KeystreamPrefetcher, read_words
from .paths.clipping import ClipBound


@dataclass(frozen=True, slots=True)
class GaussianNoise:
    """Gaussian noise from a separate AES-256-CTR stream for each step, name and shard.

    Ranks that share the secret can add identical noise to copies of a value. Otherwise each instance needs a fresh
    secret, since all count their steps from 0.

    Both the sum and the float64 noise are rounded to a grid of 2^-30 standard deviations. The set of possible outputs
    is then independent of the sum, which prevents floating-point attacks (Mironov 2012, "On significance of the least
    significant bits for differential privacy"). Samples come from 64-bit integers (Box and Muller 1958), so the tails
    are cut off at about 9.4 standard deviations.

    The host produces only the key stream. The transform and the addition run on the device that holds the sums.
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

    def add(
        self, sums: Tensor, deviation: float, *, step: int, name: str, shard: int = 0, words: Tensor | None = None
    ) -> Tensor:
        """Return ``sums`` plus noise with standard deviation ``deviation``, keeping shape, dtype and device.

        ``words`` is the stream's output for all of ``sums``, if it was prefetched.
        """
        grid, flat = deviation / GRID_STEPS, sums.detach().flatten()
        if words is not None:
            return _add_on_grid(flat, words, grid).to(sums.dtype).reshape(sums.shape)
        chunk = CHUNK if sums.is_cpu else MAX_WORDS
        noised, stream = torch.empty_like(flat), self.open_stream(step, name, shard)
        for start in range(0, len(flat), chunk):
            part = flat[start : start + chunk]
            words = read_words(stream, len(part), flat.device).to(flat.device, non_blocking=True)
            noised[start : start + chunk] = _add_on_grid(part, words, grid)
        return noised.reshape(sums.shape)

    def open_stream(self, step: int, name: str, shard: int) -> CipherContext:
        """Return the key stream with this label, from its start."""
        key = hashlib.blake2b(f"{step}/{shard}/{name}".encode(), key=self.secret, digest_size=32).digest()
        return Cipher(algorithms.AES256(key), modes.CTR(bytes(16))).encryptor()


def _add_on_grid(sums: Tensor, words: Tensor, grid: float) -> Tensor:
    grid_points = sums.to(torch.float64, copy=True).div_(grid).round_()
    grid_points += _gaussian(words)[: len(sums)].mul_(GRID_STEPS).round_()
    return grid_points.mul_(grid)


def _gaussian(words: Tensor) -> Tensor:
    """Transform an even number of random 64-bit words into as many standard normal float64 values."""
    half, values = len(words) // 2, words.to(torch.float64)
    radii = values[:half].abs().add_(0.5).mul_(2.0**-63).log_().mul_(-2).sqrt_()
    angles = values[half:].mul_(math.pi * 2.0**-63)
    torch.cos(angles, out=values[:half]).mul_(radii)
    angles.sin_().mul_(radii)
    return values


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
    _prefetcher: KeystreamPrefetcher = field(init=False, default_factory=KeystreamPrefetcher)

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

        ``shards`` is this process's part of each trainable parameter, and gives the shapes of the sums. On a GPU, the
        key stream is generated in the background while the caller clips. A second call raises ValueError.
        """
        step, buckets = self.noise.claim_step(), plan_buckets(shards, self.partition)

        def add_noise(sums: dict[str, Tensor], deviation: float) -> None:
            for name in shards:
                sums[name] = sums[name].contiguous()
            for bucket, words in zip(buckets, prefetched, strict=True):
                part = self.partition.reduce_scatter(bucket.pack(sums))
                part = self.noise.add(part, deviation, step=step, name=bucket.name, shard=bucket.shard, words=words)
                bucket.unpack(self.partition.all_gather(part), sums)

        with self._prefetch(step, buckets, next(iter(shards.values())).device) as prefetched:
            yield add_noise

    def _prefetch(
        self, step: int, buckets: list[Bucket], device: torch.device
    ) -> AbstractContextManager[Iterator[Tensor | None]]:
        if device.type != "cuda":  # the threads would take their cores from training
            return nullcontext(itertools.repeat(None, len(buckets)))
        reads = [(self.noise.open_stream(step, bucket.name, bucket.shard), bucket.part_size) for bucket in buckets]
        return self._prefetcher.prefetch(reads, device)

    def adapt(self, within: int, drawn: int) -> None:
        """Update an adaptive clip norm, given that ``within`` of the ``drawn`` examples were not clipped."""
        privacy, step = self.terms.privacy, self.noise.claim_step()
        # Each example contributes ±1/2, so the count has sensitivity 1/2.
        count = torch.tensor([within - drawn / 2], dtype=torch.float64)
        noised = self.noise.add(count, count_deviation(self.terms.batch_size), step=step, name=COUNT_STREAM)
        fraction = 0.5 + float(noised) / self.terms.batch_size
        self.clip_norm = adapt_clip_norm(self.clip_norm, fraction, privacy.quantile, privacy.clip_learning_rate)
