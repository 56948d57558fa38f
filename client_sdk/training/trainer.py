"""The training loop of torch models: seeded, resumable, able to stop between any two steps."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Protocol

from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import Tensor, nn
    from torch.optim import Optimizer

from ...errors import ConfigError, InvalidUpdate
from ..task import TrainingJob, no_check
from .checkpoint import Checkpoint, Progress
from .optimizer import add_proximal_gradient, clip_gradients, make_optimizer, set_learning_rate
from .rng import isolated_randomness
from .schedule import Indices, batches, learning_rate, must_stop, planned_steps, step_seed

Loss = Callable[[Any, Any], Tensor]
Collate = Callable[[list[Any]], Any]


class Examples(Protocol):
    """A torch ``Dataset`` with a length, or any sequence."""

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


@dataclass(frozen=True, slots=True)
class Batches:
    """Examples in their own order, collated and on the device; can be iterated again and again.

    An iteration calls ``check`` before each batch, and ends with what it raises.
    """

    examples: Examples
    batch_size: int
    collate: Collate
    device: torch.device
    check: Callable[[], None] = no_check

    def __len__(self) -> int:
        return -(-len(self.examples) // self.batch_size)

    def __iter__(self) -> Iterator[Any]:
        total = len(self.examples)
        for start in range(0, total, self.batch_size):
            self.check()
            yield self.batch(range(start, min(start + self.batch_size, total)))

    def batch(self, indices: Sequence[int]) -> Any:
        """The examples with these indices as one batch."""
        return to_device(self.collate([self.examples[index] for index in indices]), self.device)


def to_device(batch: Any, device: torch.device) -> Any:
    """The batch with every tensor in it, through tuples, lists and mappings, on ``device``."""
    if isinstance(batch, Tensor):
        return batch.to(device)
    if isinstance(batch, Mapping):
        return {key: to_device(value, device) for key, value in batch.items()}
    if isinstance(batch, tuple) and hasattr(batch, "_fields"):
        return type(batch)(*(to_device(value, device) for value in batch))
    if isinstance(batch, (tuple, list)):
        return type(batch)(to_device(value, device) for value in batch)
    return batch


@contextmanager
def module_mode(module: nn.Module, *, training: bool) -> Iterator[None]:
    """Switch the module to training or evaluation, and every part back to what it was afterwards."""
    before = {part: part.training for part in module.modules()}
    module.train(training)
    try:
        yield
    finally:
        for part, was_training in before.items():
            part.training = was_training


class GradientMethod(Protocol):
    """How a step gets its examples and its gradient."""

    def begin(self, progress: Progress) -> tuple[int, Iterator[tuple[int, Indices]]]:
        """How many steps there are in all, and those not done yet, each with its examples."""
        ...

    def differentiate(self, step: int, indices: Indices) -> float:
        """Leave the step's gradient in the parameters' empty ``grad``, and return the mean loss."""
        ...

    def clip_norm(self) -> float | None:
        """What clips examples' gradients now, where that changes with the steps."""
        ...


@dataclass(frozen=True, slots=True)
class MinibatchGradient:
    """Plain training: the gradient of the mean loss over batches that visit every example once an epoch."""

    module: nn.Module
    data: Batches
    loss: Loss
    job: TrainingJob

    def begin(self, progress: Progress) -> tuple[int, Iterator[tuple[int, Indices]]]:
        """The plan's steps; a function of the job's seed."""
        num_examples = len(self.data.examples)
        last = planned_steps(self.job.training, num_examples)
        return last, batches(self.job.seed, num_examples, self.data.batch_size, progress.num_steps, last)

    def differentiate(self, step: int, indices: Indices) -> float:
        """The gradient of the examples' mean loss.

        Raises:
            InvalidUpdate: the loss is not finite.
            ConfigError: it is not a scalar.
        """
        value = self.loss(self.module, self.data.batch(indices.tolist()))
        loss_value = _checked(value, step, self.job)
        value.backward()  # type: ignore[no-untyped-call]
        return loss_value

    def clip_norm(self) -> None:
        """Nothing is clipped by example."""


def train_module(
    module: nn.Module,
    job: TrainingJob,
    method: GradientMethod,
    device: torch.device,
    checkpoint: Checkpoint | None,
    every_seconds: float,
) -> Progress:
    """Train the module in place as the job's plan says, from the checkpoint if it has one.

    The process's random generators are seeded anew for every step and put back after it.
    Returns early, with the true number of steps, when the job is asked to stop or out of time.

    Raises:
        InvalidUpdate: the loss of a step is not finite.
        ConfigError: the method has no gradient for such a module or loss.
        StoreError: a checkpoint could not be written.
    """
    parameters = [parameter for parameter in module.parameters() if parameter.requires_grad]
    # Copies, taken before any step and before a checkpoint moves the live weights.
    anchors = [parameter.detach().clone() for parameter in parameters] if job.training.proximal_mu else []
    optimizer = make_optimizer(parameters, job.training)
    progress = checkpoint.restore(module, optimizer) if checkpoint else Progress()
    started = job.clock.monotonic() - progress.elapsed_seconds
    saved = job.clock.monotonic()
    last, steps = method.begin(progress)
    with module_mode(module, training=True):
        for step, indices in steps:
            if must_stop(job, job.clock.monotonic() - started):
                break
            set_learning_rate(optimizer, learning_rate(job.training, step, last))
            optimizer.zero_grad(set_to_none=True)
            with isolated_randomness(step_seed(job.seed, step), device):
                loss_value = method.differentiate(step, indices)
            _update(optimizer, job, anchors)
            now = job.clock.monotonic()
            progress = Progress(
                step + 1,
                progress.num_seen + len(indices),
                progress.loss_sum + loss_value * len(indices),
                now - started,
                method.clip_norm(),
            )
            if checkpoint and now - saved >= every_seconds and progress.num_steps < last:
                checkpoint.save(module, optimizer, progress)
                saved = now
            job.report(progress.num_steps)
    return progress


def _update(optimizer: Optimizer, job: TrainingJob, anchors: Sequence[Tensor]) -> None:
    parameters = optimizer.param_groups[0]["params"]
    if job.training.proximal_mu:
        add_proximal_gradient(parameters, anchors, job.training.proximal_mu)
    if job.training.max_gradient_norm:
        clip_gradients(parameters, job.training.max_gradient_norm)
    optimizer.step()


def mean_loss(module: Any, data: Batches, loss: Loss) -> float:
    """The mean of the loss over the examples, without gradients, in the module's present mode."""
    total = 0.0
    remaining = len(data.examples)
    with torch.no_grad():
        for batch in data:
            size = min(data.batch_size, remaining)
            total += float(loss(module, batch)) * size
            remaining -= size
    return total / len(data.examples)


def _checked(value: Tensor, step: int, job: TrainingJob) -> float:
    if value.numel() != 1:
        raise ConfigError(
            f"the loss has shape {tuple(value.shape)}, expected one number", hint="return the mean over the batch"
        )
    number = float(value.detach())
    if not math.isfinite(number):
        raise InvalidUpdate(
            f"the training loss is {number} at step {step + 1} of round {job.round}, expected a finite number",
            hint="lower the learning rate, or look for broken examples in the data",
        )
    return number
