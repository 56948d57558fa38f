"""DP-SGD gradient computation for the local training loop (Abadi et al. 2016, algorithm 1)."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from torch import Tensor, nn

from ..cluster_settings import Precision
from ..people.identifiers import People
from ..task import DpSgdParameters
from ..training.batch_types import to_device
from ..training.checkpoint import Progress
from ..training.loading import Load, Prefetcher
from ..training.precision import needs_loss_scale
from ..training.rng import isolated_randomness, seed_everything
from ..training.schedule import Indices, step_seed
from ..training.trainer import Batches, Loss, closing_steps, module_mode
from .accumulator import accumulate, retry_in_parts
from .checks.probe import Runner
from .clipper import Clipper, trainable_parameters
from .clipping import ClipBound, ClipGroup, ClippedSums
from .failures import FailureLog
from .losses import Losses
from .mechanism import DpSgdMechanism, GaussianNoise
from .precision import AutocastRunner, ScaledClipper
from .rehearsal import try_example
from .sampling import MicroBatch, PoissonSampler, list_loads
from .units import UnitClipper

CHECK_SECONDS = 5.0


@dataclass(slots=True)
class DpSgd:
    """A GradientMethod that samples a Poisson batch, clips per-sample gradients, adds noise and averages.

    Sampling and noise use fresh secrets in every round and after every resume; ``micro_batches`` seeds dropout and data
    augmentation. The optimizer and the proximal term only post-process the noisy gradient.

    Attributes:
        module: The model. Its initial state must be known to the server, hence free of private data.
        data: The training set.
        loss: Scalar loss of a batch.
        losses: One loss per example, used instead of ``loss``. Without it, examples are processed one at a time.
        terms: The DP-SGD parameters that were charged to the ledger.
        clipper: Computes sums of clipped gradients.
        at_once: Largest physical batch, or None for no limit.
        noise: Secret noise source.
        seed: The job's public seed.
        writes_frozen: Whether the forward pass may write frozen parameters, which then have to be restored.
        precision: The autocast dtype.
        people: The people of the training set. If given, they are sampled and clipped instead of examples.
        groups: The tensors that are clipped together, if not all or each.
        scales_loss: Whether float16 passes scale the loss, which needs a clipper that sums gradients.
        runner: Runs the forward passes. By default they run under autocast with ``precision``.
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
    writes_frozen: bool = True
    precision: Precision = "as-built"
    people: People | None = None
    groups: tuple[ClipGroup, ...] = ()
    scales_loss: bool = True
    runner: Runner | None = None
    _mechanism: DpSgdMechanism = field(init=False)
    _units: UnitClipper = field(init=False)
    _limit: int = field(init=False)
    _failures: FailureLog = field(init=False, default_factory=FailureLog)
    _prefetcher: Prefetcher[list[MicroBatch]] = field(init=False)

    def __post_init__(self) -> None:
        self._mechanism = DpSgdMechanism(self.terms, self.noise)
        # One person may have more examples than fit in memory.
        self._limit = limit = (
            1 if self.losses is None else self.at_once or (self.terms.batch_size if self.people else sys.maxsize)
        )
        is_scaled = self.scales_loss and needs_loss_scale(self.precision, self.module)
        clipper = ScaledClipper(self.clipper) if is_scaled else self.clipper
        self._units = UnitClipper(clipper, self.people, trainable_parameters(self.module), limit)
        loads = partial(_list_loads, self._units, limit, self.noise.secret, self.seed, self.losses is not None)
        self._prefetcher = Prefetcher(self.data, loads)

    def begin(self, progress: Progress) -> tuple[int, Iterator[tuple[int, Indices]]]:
        if progress.clip_norm is not None:
            self._mechanism.clip_norm = progress.clip_norm
        sampler = PoissonSampler(self.terms.num_examples, self.terms.sampling_probability)
        steps = ((step, sampler.draw()) for step in range(progress.num_steps, self.terms.steps))
        return self.terms.steps, self._prefetcher.follow(steps)

    def differentiate(self, step: int, indices: Indices) -> float:
        """Store the noisy gradient in ``grad``. Return 0 instead of the loss, which is not private.

        Raises:
            ConfigError: the model writes state that cannot be restored.
        """
        parameters = trainable_parameters(self.module)
        size = sum(parameter.numel() for parameter in parameters.values())
        clip = partial(self._clipped_sums, step, indices, parameters)
        gradients = self._mechanism.privatize(parameters, size, len(indices), clip)
        for name, parameter in parameters.items():
            parameter.grad = gradients.pop(name).to(parameter.dtype)
        return 0.0

    def sum_first_step(self) -> dict[str, Tensor]:
        """Return the clipped sums of one Poisson sample, without noise. Shared noise is added when they are masked."""
        return self.sum_one_sample(self.terms.sampling_probability, trainable_parameters(self.module))

    def sum_one_sample(self, rate: float, outputs: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the clipper's sums, shaped like ``outputs``, over a Poisson sample at ``rate``. They have no noise."""
        steps = self._prefetcher.follow(iter([(0, PoissonSampler(self.terms.num_examples, rate).draw())]))
        with module_mode(self.module, training=True), closing_steps(steps):
            return self._clipped_sums(*next(steps), outputs)[0]

    def try_example(self) -> bool | None:
        """Differentiate a synthetic example with the current weights. See ``rehearsal.try_example``."""
        runner = AutocastRunner(self.module, self.precision, self.data.device)  # a cache would skip the encoders
        losses = Losses(self.loss, self.losses)
        return try_example(runner, losses, self.clipper, self.data, writes_frozen=self.writes_frozen)

    def clip_norm(self) -> float:
        return self._mechanism.clip_norm

    def _clipped_sums(
        self, step: int, indices: Indices, parameters: Mapping[str, Tensor]
    ) -> tuple[dict[str, Tensor], Tensor]:
        losses, device = Losses(self.loss, self.losses), self.data.device
        runner = self.runner or AutocastRunner(self.module, self.precision, device)

        def clip(part: MicroBatch, bound: ClipBound) -> ClippedSums:
            if part.batch is None:
                return self._units.close(bound)
            seed_everything(part.seed, device)
            batch = to_device(part.batch, device)
            return self._units.add(part, partial(runner.forward, losses, batch, part.size), bound)

        seed, declared = step_seed(self.seed, step), self.losses is not None
        reload = partial(list_loads, limit=self._limit, secret=self.noise.secret, seed=seed, secret_seeds=declared)
        retry = partial(retry_in_parts, reload, self.data, self._failures)
        with isolated_randomness(seed, device):
            loaded = self._failures.drop_unloaded(self._prefetcher.take(step, indices))
            parts = _check_regularly(self._units.feed(self._units.list_groups(indices), loaded), self.data.check)
            bound = replace(self._mechanism.bound, groups=self.groups)
            return accumulate(
                self.module, losses, parameters, parts, clip, bound, retry, writes_frozen=self.writes_frozen
            )


def _check_regularly(parts: Iterator[MicroBatch], check: Callable[[], None]) -> Iterator[MicroBatch]:
    """Yield the parts, and call ``check`` during a long step, so that it shows progress and can be cancelled."""
    last = time.monotonic()
    for part in parts:
        if (now := time.monotonic()) - last >= CHECK_SECONDS:
            check()
            last = now
        yield part


def _list_loads(
    units: UnitClipper, limit: int, secret: bytes, seed: int, declared: bool, step: int, indices: Indices
) -> list[Load[list[MicroBatch]]]:
    seed = step_seed(seed, step)
    return units.list_loads(indices, lambda examples: list_loads(examples, limit, secret, seed, secret_seeds=declared))
