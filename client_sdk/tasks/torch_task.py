"""A task whose model is a torch module."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import nn
    from torch.utils.data import default_collate

from ...errors import ConfigError
from ...layout import Layout
from ...modelfile import Model
from ..dpsgd.calibration import calibrate_dp_sgd
from ..dpsgd.losses import Losses
from ..dpsgd.model_state import ModelState
from ..dpsgd.step import DpSgd
from ..dpsgd.validation import choose_path
from ..task import DpSgdParameters, LocalResult, Measurement, TrainingJob, no_check
from ..training.checkpoint import Checkpoint
from ..training.conversion import load_model, module_to_layout, module_to_model
from ..training.rng import isolated_randomness
from ..training.schedule import track_steps
from ..training.trainer import (
    Batches,
    Collate,
    Examples,
    GradientMethod,
    Loss,
    MinibatchGradient,
    mean_loss,
    module_mode,
    train_module,
)
from .torch_evaluation import evaluate_separately
from .torch_split import fingerprint_split

BUILD_SEED = 0

TensorStyle = Literal["colwise", "rowwise", "sequence", "vocabulary"]

Train = Callable[[nn.Module, Examples, TrainingJob], tuple[int, Mapping[str, float]]]


@dataclass(frozen=True, kw_only=True)
class TorchTask:
    """Wraps the model, loss and data a site already has.

    ::

        task = TorchTask(
            name="heart",
            model=lambda: nn.Linear(13, 1),
            loss=lambda model, batch: bce_with_logits(model(batch[0]).squeeze(1), batch[1]),
            train_data=lambda: TensorDataset(x, y),
            test_data=lambda: TensorDataset(x_test, y_test),
        )

    The SDK owns the training loop: order of the examples, optimizer, proximal term, stopping and
    checkpoints follow the plan. The same job on the same machine gives the same bits. The last
    batch of an epoch may be small, down to one example, which BatchNorm refuses to train on:
    prefer GroupNorm, or plan a batch size that leaves more than one.

    Attributes:
        name: the name under which plans ask for the task.
        model: builds the module, always with the same tensors.
        loss: ``loss(model, batch)``, the scalar mean over the batch, with a gradient.
        train_data: gives the examples to train on: a torch ``Dataset`` with a length, or any sequence.
        test_data: gives held-out examples, or None.
        metrics: ``metrics(model, batches)`` over the *whole* held-out set, in evaluation mode and
            without gradients. ``batches`` can be iterated more than once. Returns a number for
            each metric; a metric that is undefined here (an AUC on one class) is left out, and
            sites that leave it out do not count in its mean. The mean loss is always added as "loss".
        collate: makes a batch of a list of examples.
        example_losses: ``example_losses(model, batch)``, one loss per example, [B], used by DP-SGD instead of
            ``loss``. Passing it declares that neither the model nor this function mixes the examples of a batch, and
            enables batched clipping. By default DP-SGD runs one example at a time, which is safe for any model.
        examples_at_once: the largest number of examples in one pass of batched DP-SGD; None for no limit.
        train_function: replaces the SDK's loop: ``train_function(model, data, job)`` trains the
            module in place, calls ``job.report(steps)`` as it goes (the last value is the number of
            steps) and returns the number of examples and the metrics. It has to honour
            ``job.training`` (the proximal term too), ``job.should_stop`` and ``job.checkpoints`` itself.
        device: where the model trains, such as "cpu" or "cuda:0".
        evaluation_batch_size: examples in one evaluation batch.
        checkpoint_seconds: how often training is saved inside a round, if the job names a folder.
        blocks: names of submodules in the order in which one takes what the one before gave, from the model's inputs
            to its output; None: found by trying. Needed where a pipeline of processes trains a model that is not just
            its children one after the other.
        tensor_parallel: how layers are shared by several processes: a style for each pattern of module names, the
            first that matches (``fnmatch``); None: found from the usual names of transformers' layers.
    """

    name: str
    model: Callable[[], nn.Module]
    loss: Loss
    train_data: Callable[[], Examples]
    test_data: Callable[[], Examples | None] = lambda: None
    metrics: Callable[[Any, Batches], Mapping[str, float]] | None = None
    collate: Collate = default_collate
    example_losses: Loss | None = None
    examples_at_once: int | None = None
    train_function: Train | None = None
    device: str = "cpu"
    evaluation_batch_size: int = 256
    checkpoint_seconds: float = 60.0
    blocks: Sequence[str] | None = None
    tensor_parallel: Mapping[str, TensorStyle] | None = None

    def layout(self) -> Layout:
        """The module's tensors.

        Raises:
            ConfigError: the module has nothing to train or a tensor that cannot travel.
        """
        return self._layout

    def initial(self, seed: int) -> Model:
        """The module as built right after seeding every generator with ``seed``."""
        return module_to_model(self._build(seed), self.layout())

    def fresh(self) -> nn.Module:
        """The module on the CPU as it is built before a model is loaded into it, every time the same."""
        return self._build(BUILD_SEED)

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train as ``job.training`` says.

        The weight is the number of the site's examples, also after partial work; without any
        example or any step it is 0 and the model comes back as it was received.

        Raises:
            LayoutMismatch: ``received`` is not a model of this task.
            InvalidUpdate: a loss or a trained value is not finite.
            ConfigError: the data has no length, the loss is no scalar, the device is missing.
            StoreError: a checkpoint could not be written.
        """
        if self.train_function is not None:
            return self._train_by_function(self.train_function, received, job)

        def descent(module: nn.Module, data: Batches) -> GradientMethod:
            return MinibatchGradient(module, data, self.loss, job)

        return self._trained(received, job, descent)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """What DP-SGD as ``job.privacy`` asks for comes to here: steps, sampling and noise, to be charged for.

        Raises:
            ConfigError: the task has its own training loop or no examples, or no noise meets the target.
        """
        if job.privacy is None:
            raise ConfigError("the job asks for no privacy")
        if self.train_function is not None:
            raise ConfigError(
                f"task {self.name!r} trains by its own function, in which nothing is clipped or noised",
                hint="leave train_function out, so that foedus trains",
            )
        return calibrate_dp_sgd(job.privacy, job.training, len(require_sized(self.train_data(), self.name)), job.rounds)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """As ``train``, by DP-SGD as ``job.privacy`` says (Abadi et al. 2016). No loss is told, since none is noised.

        Raises:
            ConfigError: as ``private_terms``; or the task keeps state between examples that cannot be restored.
        """
        terms = self.private_terms(job)

        def dp_sgd(module: nn.Module, data: Batches) -> GradientMethod:
            losses = Losses(self.loss, self.example_losses)
            path = choose_path(self.fresh().to(data.device), data, losses, terms.privacy, self.examples_at_once)
            clipper, per_example = path.build(module), path.losses.example_losses
            return DpSgd(module, data, self.loss, per_example, terms, clipper, path.at_once, seed=job.seed)

        return self._trained(received, job, dp_sgd)

    def evaluate(self, model: Model) -> Measurement:
        """The mean loss and the task's own metrics on the held-out examples.

        Raises:
            LayoutMismatch: ``model`` is not a model of this task.
            ConfigError: a metric is called "loss", or the data has no length.
        """
        return self.evaluate_interruptibly(model, no_check)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        """As ``evaluate``; ``check`` is called before every batch, and what it raises ends the evaluation."""
        examples = self.test_data()
        if examples is None or not len(require_sized(examples, self.name)):
            return Measurement(num_examples=0, metrics={})
        module = self._loaded(model)
        with module_mode(module, training=False), torch.no_grad():
            return self.measured(module, examples, self.checked_device, check)

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        """Yield ``loss`` and ``metrics`` of each held-out example alone, for private evaluation."""
        module, examples, device = self._loaded(model), self.test_data(), self.checked_device
        return evaluate_separately(
            module,
            ModelState(module, self.loss, self.metrics),
            () if examples is None else require_sized(examples, self.name),
            lambda single: self.measured(module, single, device, no_check).metrics,
        )

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Return a digest of the held-out examples, or "" if one of them is also a training example."""
        with isolated_randomness(BUILD_SEED, torch.device("cpu")):
            held_out = self.test_data()
            return fingerprint_split(self.train_data(), () if held_out is None else held_out, check)

    def measured(
        self, model: Callable[..., Any], examples: Examples, device: torch.device, check: Callable[[], None]
    ) -> Measurement:
        """The mean loss and the task's own metrics of a model in evaluation mode, or of what stands for it.

        ``check`` is called before every batch.

        Raises:
            ConfigError: a metric is called "loss".
        """
        batches = Batches(examples, self.evaluation_batch_size, self.collate, device, check)
        with isolated_randomness(BUILD_SEED, device):
            measured = {"loss": mean_loss(model, batches, self.loss)}
            own = self.metrics(model, batches) if self.metrics else {}
        if "loss" in own:
            raise ConfigError(f"task {self.name!r} measures 'loss' itself", hint="give the metric another name")
        measured.update({name: float(value) for name, value in own.items()})
        return Measurement(num_examples=len(examples), metrics=measured)

    def _trained(
        self, received: Model, job: TrainingJob, method: Callable[[nn.Module, Batches], GradientMethod]
    ) -> LocalResult:
        module, examples = self._loaded(received), require_sized(self.train_data(), self.name)
        if not len(examples):
            return LocalResult(model=received, num_examples=0, num_steps=0)
        data = Batches(examples, job.training.batch_size, self.collate, self.checked_device)
        checkpoint = Checkpoint.for_job(job, received, len(examples))
        progress = train_module(module, job, method(module, data), data.device, checkpoint, self.checkpoint_seconds)
        trained = module_to_model(module, self.layout(), received) if progress.num_steps else received
        if checkpoint:
            checkpoint.discard()
        return LocalResult(
            model=trained,
            num_examples=len(examples) if progress.num_steps else 0,
            num_steps=progress.num_steps,
            metrics={"loss": progress.loss_sum / progress.num_seen}
            if job.privacy is None and progress.num_seen
            else {},
        )

    def _train_by_function(self, train: Train, received: Model, job: TrainingJob) -> LocalResult:
        module, examples = self._loaded(received), require_sized(self.train_data(), self.name)
        if not len(examples):
            return LocalResult(model=received, num_examples=0, num_steps=0)
        counted, num_steps = track_steps(job)
        with isolated_randomness(job.seed, self.checked_device), module_mode(module, training=True):
            num_examples, metrics = train(module, examples, counted)
        return LocalResult(
            model=module_to_model(module, self.layout(), received),
            num_examples=num_examples,
            num_steps=num_steps(),
            metrics={name: float(value) for name, value in metrics.items()},
        )

    @cached_property
    def _layout(self) -> Layout:
        return module_to_layout(self._build(BUILD_SEED))

    @cached_property
    def checked_device(self) -> torch.device:
        """Where the model trains.

        Raises:
            ConfigError: there is no such device here.
        """
        try:
            device = torch.device(self.device)
        except RuntimeError:
            raise ConfigError(f"task {self.name!r} asks for the unknown device {self.device!r}") from None
        if device.type not in {"cpu", "cuda"}:
            raise ConfigError(f"task {self.name!r} asks for the device {self.device!r}, expected cpu or cuda")
        if device.type == "cuda" and not torch.cuda.is_available():
            raise ConfigError(
                f"task {self.name!r} asks for {self.device!r}, but this machine offers no CUDA device",
                hint='set device = "cpu"',
            )
        return device

    def _build(self, seed: int) -> nn.Module:
        with isolated_randomness(seed, torch.device("cpu")):
            return self.model()

    def _loaded(self, model: Model) -> nn.Module:
        model.layout.require(self.layout(), f"task {self.name!r}")
        module = self.fresh().to(self.checked_device)
        load_model(module, model)
        return module


def require_sized(examples: Examples, task: str) -> Examples:
    """The data of a task, which must have a length.

    Raises:
        ConfigError: it has none.
    """
    if not hasattr(examples, "__len__"):
        raise ConfigError(
            f"the data of task {task!r} is a {type(examples).__name__}, which has no length",
            hint="give a map-style Dataset or a list",
        )
    return examples
