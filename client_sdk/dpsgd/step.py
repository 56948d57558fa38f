"""The steps of DP-SGD (Abadi et al. 2016, algorithm 1)."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

from torch import Tensor, nn

from ..task import DpSgdParameters
from ..training.checkpoint import Progress
from ..training.rng import isolated_randomness, seed_everything
from ..training.schedule import Indices, step_seed
from ..training.trainer import Batches, Loss
from .accumulator import accumulate
from .clipper import Clipper, trainable_parameters
from .clipping import ClipBound, ClippedSums
from .losses import Losses
from .mechanism import DpSgdMechanism, GaussianNoise
from .sampling import MicroBatch, PoissonSampler, micro_batches


@dataclass(slots=True)
class DpSgd:
    """One round's steps: a Poisson sample, clipped gradients in parts, noise, and the public batch size below.

    Samples and noise come from the operating system, anew for each round and wherever training goes on from a
    checkpoint; ``batching`` seeds dropout and data augmentation. Whatever follows, the optimizer and the
    proximal term, knows of the examples by the noised gradient alone.

    Attributes:
        module: in which all but its gradients is as the server knows it.
        data: the examples.
        loss: the scalar loss of a batch.
        losses: one loss per example, [B], used instead. Without it, examples are processed one at a time.
        terms: what the site agreed to.
        clipper: computes sums of clipped gradients.
        at_once: how many examples go through the module together; None: all that were drawn.
        noise: the secret noise source.
        seed: the job's public seed.
    """

    module: nn.Module
    data: Batches
    loss: Loss
    losses: Loss | None
    terms: DpSgdParameters
    clipper: Clipper
    at_once: int | None = None
    noise: GaussianNoise = field(default_factory=GaussianNoise)
    seed: int = 0
    _mechanism: DpSgdMechanism = field(init=False)

    def __post_init__(self) -> None:
        self._mechanism = DpSgdMechanism(self.terms, self.noise)

    def begin(self, progress: Progress) -> tuple[int, Iterator[tuple[int, Indices]]]:
        """The steps that were charged for, each with a sample."""
        if progress.clip_norm is not None:
            self._mechanism.clip_norm = progress.clip_norm
        sampler = PoissonSampler(self.terms.num_examples, self.terms.sampling_probability)
        return self.terms.steps, ((step, sampler.draw()) for step in range(progress.num_steps, self.terms.steps))

    def differentiate(self, step: int, indices: Indices) -> float:
        """The noised gradient; always 0 for the loss, which nothing noises.

        Raises:
            ConfigError: the model writes state that cannot be restored, or the loss has a wrong shape.
        """
        parameters = trainable_parameters(self.module)
        sums, within = self._clipped_sums(step, indices)
        deviation = self._mechanism.deviation(sum(parameter.numel() for parameter in parameters.values()))
        for name, parameter in parameters.items():
            gradient = self._mechanism.gradient(sums[name], deviation, step=step, name=name)
            parameter.grad = gradient.to(parameter.dtype)
        self._mechanism.adapt(step, within, len(indices))
        return 0.0

    def clip_norm(self) -> float:
        """The bound of the next step."""
        return self._mechanism.clip_norm

    def _clipped_sums(self, step: int, indices: Indices) -> tuple[dict[str, Tensor], int]:
        losses, device = Losses(self.loss, self.losses), self.data.device

        def clip(part: MicroBatch, bound: ClipBound) -> ClippedSums:
            seed_everything(part.seed, device)
            return self.clipper(partial(losses, self.module, part.batch, part.size), part.size, bound)

        limit = 1 if self.losses is None else self.at_once or sys.maxsize
        seed = step_seed(self.seed, step)
        with isolated_randomness(seed, device):
            parts = micro_batches(self.data, indices, limit, self.noise.secret, seed)
            return accumulate(
                self.module, losses, trainable_parameters(self.module), parts, clip, self._mechanism.bound
            )
