"""Task adapter for PyTorch modules."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cache, cached_property, partial
from itertools import chain
from typing import Any, Literal, cast, get_args

from ...core.class_names import get_run_labels, use_labels
from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import nn
    from torch.utils.data import Subset, default_collate

from ...algorithms.private_training.selection import select_private_training
from ...core.counts.layout import CountLayout
from ...core.metrics import flatten_metrics
from ...errors import ConfigError
from ...models.base_state import BaseState
from ...models.frozen_base import view_base
from ...models.layout import Layout, Role
from ...models.modelfile import Model
from ...models.structure import find_structure
from ...privacy.guarantee import Unit
from ...privacy.secagg.parameters.shared_noise import ClippedSum
from ..algorithm.optimizer_state import KeptOptimizer
from ..algorithm.runner import with_proximal_term
from ..algorithm.shared_noise import build_clipped_sum
from ..class_numbering import DeclaredNames, TaskClasses, choose_labels
from ..cluster_settings import Precision
from ..data_rules import DataNotes, EqualRows, get_data_rules
from ..devices.choice import UNSET, parse_device
from ..dpsgd.build import build_dp_sgd
from ..dpsgd.calibration import repeat_measurement, require_charged
from ..dpsgd.checks.validation import infer_example_losses
from ..dpsgd.checks.weighting import describe_weights
from ..dpsgd.encoder_cache.store import OutputStore
from ..dpsgd.losses import Losses
from ..dpsgd.model_state import ModelState
from ..dpsgd.physical_batch import BatchSearch
from ..dpsgd.precision import AutocastRunner
from ..dpsgd.ranks import Ranks
from ..dpsgd.rehearsal import Rehearsals, rehearse
from ..dpsgd.step import DpSgd
from ..dpsgd.tuning.observation import observe_structure
from ..dpsgd.tuning.step import RoundTuning
from ..dpsgd.units import plan_people
from ..dpsgd.weight_rules import WeightRules
from ..held_out.overlap import digest_set, sets_overlap
from ..held_out.seed import SPLIT_SEED, draw_training_set, split_seed
from ..legacy_splits import secret_splits, seed_sets, thin_units
from ..mean_metrics import MetricFindings
from ..people.columns import Person, find_people, hide_person
from ..people.copies import CopyFinder, choose_row_rule
from ..people.disjoint import fingerprint_records
from ..people.evaluation import order_by_person, regroup
from ..people.identifiers import People
from ..source.callers import list_calling_files
from ..task import DpSgdParameters, EvaluationOutline, LocalResult, Measurement, TrainingJob, no_check
from ..training.base_state import read_base_state, require_base_state
from ..training.batch_types import map_batch
from ..training.checkpoint import Checkpoint
from ..training.class_numbers import RenumberingCollate
from ..training.conversion import load_model, module_to_layout, module_to_model, view_frozen, view_module
from ..training.datasets import (
    Data,
    distinct_examples,
    for_poisson_sampling,
    note_batch_size,
    open_batches,
    own_batch_size,
)
from ..training.loss_scale import LossScale
from ..training.optimizer import OptimizerFactory
from ..training.order import length_of
from ..training.precision import needs_loss_scale
from ..training.quantisation import disable_repacking
from ..training.rng import isolated_randomness
from ..training.schedule import list_rates, track_steps
from ..training.trainer import (
    Batches,
    Collate,
    Examples,
    GradientMethod,
    Loss,
    MinibatchGradient,
    module_mode,
    train_module,
)
from ..training.update import Updater
from ..training.workers import WorkerOptions
from .continual.torch_set import TorchSet
from .means.torch_means import find_means, find_predictions
from .pooled_metrics import PooledMetrics
from .recipe import Recipe, apply_schedule, apply_settings, require_separate_records
from .target_probe import TargetProbe
from .torch_classes import describe_outputs, find_table, read_sets, renumber, validate_labels
from .torch_evaluation import Evaluator
from .torch_rehearsal import rehearse_evaluation, take_step
from .torch_split import fingerprint_people, hash_sample, list_records

BUILD_SEED = SPLIT_SEED  # wherever no job supplies a seed; a split that the model function draws is then the same

TensorStyle = Literal["colwise", "rowwise", "sequence", "vocabulary", "colwise_gather_output", "rowwise_split_input"]

Train = Callable[[nn.Module, Any, TrainingJob], tuple[int, Mapping[Any, Any]]]


def no_test_data() -> None:
    """Return no held-out set; the default ``test_data``."""


@dataclass(frozen=True, kw_only=True)
class TorchTask:
    """A task built from a PyTorch model, a loss function and datasets.

    ::

        task = TorchTask(
            name="heart",
            model=lambda: nn.Linear(13, 1),
            loss=lambda model, batch: bce_with_logits(model(batch[0]).squeeze(1), batch[1]),
            train_data=lambda: TensorDataset(x, y),
            test_data=lambda: TensorDataset(x_test, y_test),
        )

    foedus runs the training loop as the plan specifies, including shuffling, the optimizer, the algorithm, stopping
    and checkpoints. Without DP-SGD, a job is bitwise reproducible on the same machine's CPU; a GPU also needs
    ``torch.use_deterministic_algorithms(True)``. The last batch of an epoch may hold a single example, which BatchNorm
    rejects: use GroupNorm, or a batch size that avoids this.

    The functions below can read the plan's ``[training.parameters]`` with ``foedus.current_parameters()``.

    Attributes:
        name: Name by which plans refer to the task.
        model: Builds the module. Every call must give the same tensor names, shapes and dtypes.
        loss: ``loss(model, batch)`` returns the mean loss of the batch as a differentiable scalar.
        train_data: Returns the training set: a map-style ``Dataset`` or any sequence, an ``IterableDataset``, or a
            ``DataLoader``, whose collate function, workers and sampler are used. The plan's batch size applies unless
            the loader forms its own batches. It is called in every round, so it may return new records.
        test_data: Returns the held-out set in any of these forms, or None. Both functions run under
            ``foedus.split_seed``, so an unseeded random split is the same in every call. Prefer
            ``foedus.split_records``, which also keeps each record in its set when the data changes.
        metrics: A ``PooledMetrics``, or a function ``metrics(model, batches)`` that returns named metrics of the
            *whole* held-out set, which are averaged over sites. It runs in evaluation mode without gradients, and may
            iterate over ``batches`` repeatedly. If a metric is missing or NaN, the site does not count in its mean. The
            mean loss is added as "loss".
        evaluation_loss: Replaces ``loss`` on held-out batches. Without it, if ``loss`` raises on them, ``metrics`` are
            reported without "loss", and the site logs a warning.
        collate: Merges a list of examples into a batch, like ``collate_fn`` of a ``DataLoader``.
        example_losses: ``example_losses(model, batch)`` returns one loss per example, [B], which DP-SGD uses instead of
            ``loss``. Passing it declares that neither the model nor this function mixes the examples of a batch, and
            enables batched clipping. By default DP-SGD runs one example at a time, which is safe for any model.
        examples_at_once: Largest physical batch of batched DP-SGD, like ``max_physical_batch_size`` in Opacus.
            Defaults to ``micro_batch_size``, or else to 512 on a CPU. The site uses less if that does not fit.
        train_function: A custom training loop. ``train_function(model, train_data(), job)`` trains in place and
            returns the number of examples and the metrics. It calls ``job.report(steps)``, whose last value is the step
            count, and must itself follow ``job.training``, ``job.should_stop`` and ``job.checkpoints``. For
            ``proximal_mu`` and ``[algorithm]``, it calls ``job.correct_module(model)`` before each optimizer step.
        device: Training device, such as "cpu" or "cuda:0". If unset, the ``devices`` of ``site.toml`` decide; without
            that key, as in a simulation, the task runs on the CPU. "auto" also follows that key, but otherwise uses a
            GPU if there is one. A ``train_function`` gets a GPU only if ``device`` is set.
        evaluation_batch_size: Examples per evaluation batch, unless ``test_data`` returns a ``DataLoader``.
        checkpoint_seconds: Interval between checkpoints within a round, if the job has a checkpoint folder.
        blocks: Names of the submodules that form the whole forward pass, in order, as the units of pipeline stages and
            sharding. Detected if None, also for models that do more than call their children in sequence.
        tensor_parallel: Tensor parallel style by module name pattern (``fnmatch``); the first match applies. If None,
            styles come from a Hugging Face model's own plan, common transformer layer names, or the data flow.
        num_workers: Processes that load and collate batches ahead of time, as in a ``DataLoader``. Results do not
            depend on their number.
        optimizer: ``optimizer(parameters, training)`` creates the optimizer from a dict of the trainable parameters by
            name and the plan's ``[training]`` settings. The plan's schedule scales the learning rate of every group.
        micro_batch_size: Most examples per forward pass. The gradients of a larger batch are accumulated.
        precision: Autocast dtype; "as-built" disables autocast, and "fp16" adds loss scaling. In every case, the
            optimizer updates float32 copies of half-precision parameters.
        person: The ID of each example's person, which makes the person the unit of differential privacy. A name is an
            attribute of the dataset with one ID per example, or else a key or attribute of each example. An integer
            is a position in each example. Such a key or position is removed before ``collate``. A function takes an
            example and returns its ID.
        encoder_cache_bytes: Memory in which DP-SGD on a CPU keeps the outputs of frozen encoders; 0 disables the cache.
        recipe: The settings and the schedule of ported code, which ``from_trainer`` and ``from_lightning`` fill in.
        labels: The class names of all sites, in the order of the model's outputs. By default they come from the model's
            ``id2label`` or from the dataset. A site compares them with the run's; ``labels=()`` turns that off.
        equal_rows: Whether equal examples are "copies" of one record, which differential privacy then counts once, or
            different "patients". A site with a budget asks if it finds equal measurements. Unused with ``person``.
        renumber_targets: What a site does if its class names have other numbers than the run's. True gives the targets
            the run's numbers. False keeps them, because the task's code aligns them. By default, the site renumbers
            only if it can prove that this is right, and otherwise objects. See docs/guides/class-names.md.
        mean_metrics: The names of all of the task's own metrics that are means over examples. Private evaluation omits
            the others. By default, foedus tests the metrics on synthetic examples.
        public_class_weights: Declares that the loss's class weights depend on no record. DP-SGD asks for this unless
            they are written in the task's source or the plan. If they are counted from the data, ε does not hold.
        clip_by_class: Whether DP-SGD clips the examples of lighter classes to less, which keeps the effect of class
            weights. By default it does so if they weight the whole loss.
        head: The path of the output layer, such as "classifier", for the automatic DP-SGD settings. It must be an
            ``nn.Linear`` with a bias. By default, foedus observes on synthetic examples which layer ends the model.
        source_files: The files in which DP-SGD looks for class weights. Those that create the task are added.
    """

    name: str
    model: Callable[[], nn.Module]
    loss: Loss
    train_data: Callable[[], Data]
    test_data: Callable[[], Data | None] = no_test_data
    metrics: Callable[[Any, Batches], Mapping[Any, Any]] | None = None
    evaluation_loss: Loss | None = None
    collate: Collate = default_collate
    example_losses: Loss | None = None
    examples_at_once: int | None = None
    train_function: Train | None = None
    device: str = UNSET
    evaluation_batch_size: int = 256
    checkpoint_seconds: float = 60.0
    blocks: Sequence[str] | None = None
    tensor_parallel: Mapping[str, TensorStyle] | None = None
    num_workers: int = 0
    optimizer: OptimizerFactory | None = None
    micro_batch_size: int | None = None
    precision: Precision = "as-built"
    person: Person | None = None
    encoder_cache_bytes: int = 1 << 30
    recipe: Recipe | None = None
    labels: Sequence[Any] | None = None
    equal_rows: EqualRows | None = None
    renumber_targets: bool | None = None
    mean_metrics: Sequence[str] | None = None
    public_class_weights: bool = False
    clip_by_class: bool | None = None
    head: str | None = None
    source_files: tuple[str, ...] = field(default=(), repr=False, compare=False)

    def __post_init__(self) -> None:
        problems = {
            f"num_workers = {self.num_workers!r}, expected 0 or more": self.num_workers < 0,
            f"encoder_cache_bytes = {self.encoder_cache_bytes!r}, expected 0 or more": self.encoder_cache_bytes < 0,
            f"micro_batch_size = {self.micro_batch_size!r}, expected 1 or more": (
                self.micro_batch_size is not None and self.micro_batch_size < 1
            ),
            f"precision = {self.precision!r}, expected one of {get_args(Precision)}": (
                self.precision not in get_args(Precision)
            ),
            f"equal_rows = {self.equal_rows!r}, expected one of {get_args(EqualRows)}": (
                self.equal_rows not in (None, *get_args(EqualRows))
            ),
            f"person = a {type(self.person).__name__}, expected a column's name, a position or a function": not (
                self.person is None or callable(self.person) or type(self.person) in (str, int)
            ),
            f"renumber_targets = {self.renumber_targets!r}, expected True or False": (
                not isinstance(self.renumber_targets, bool | None)
            ),
            f"head = a {type(self.head).__name__}, expected a module's path": not isinstance(self.head, str | None),
            f"mean_metrics = {self.mean_metrics!r}, expected a list of names": isinstance(self.mean_metrics, str),
            "a train_function, which would ignore its optimizer and micro_batch_size: remove one or the other": bool(
                self.train_function and (self.optimizer or self.micro_batch_size)
            ),
        }
        for problem, applies in problems.items():
            if applies:
                raise ConfigError(f"task {self.name!r} has {problem}")
        object.__setattr__(self, "source_files", tuple(dict.fromkeys([*self.source_files, *list_calling_files()])))
        if self.labels is not None:
            object.__setattr__(self, "labels", validate_labels(self.labels, self.name))
        training, held_out = seed_sets(self.train_data, self.test_data, self._list_records)
        object.__setattr__(self, "train_data", training)
        object.__setattr__(self, "test_data", held_out)

    def batches(self, data: Data, batch_size: int, device: torch.device, seed: int = BUILD_SEED) -> Batches:
        """Return the batches of the result of ``train_data`` or ``test_data``; raise ConfigError for other values."""
        batches = self._open_batches(data, batch_size, device, seed)
        if isinstance(self.collate, RenumberingCollate):  # a task that is derived from another one's batches
            return batches
        return renumber(batches, self._find_table(data))

    def _find_table(self, data: Data) -> tuple[int, ...]:
        if self.labels == () or not (self.labels or get_run_labels()):
            return ()
        return find_table(data, self.declare_classes, self._target_probe)

    def declare_classes(self) -> DeclaredNames:
        """Return the task's ``labels``, or else what its module says about its classes."""
        if self.labels is not None:
            return DeclaredNames(tuple(self.labels), True, len(self.labels), self.renumber_targets)
        declared = replace(self._structure[1], renumber_targets=self.renumber_targets)
        if declared.names or not isinstance(self.metrics, PooledMetrics) or callable(self.metrics.num_classes):
            return declared
        if self.metrics.kind == "regression":
            return declared
        return replace(declared, num_classes=self.metrics.layout.num_classes)  # the last layer may not be the head

    def describe_classes(self, *, probe: bool = False) -> TaskClasses | None:
        """Return the class names of the task and its datasets. With ``probe``, also read some targets."""
        if self.labels == ():
            return None
        self.layout()  # first, because the model function may draw a split and cache it
        declared = self.declare_classes()
        sets = read_sets(declared, self.train_data, self.test_data)
        can_renumber = probe and self.train_function is None
        stored = tuple(names for _, names in sets) or (None,)
        classes = TaskClasses(declared, stored, can_renumber, get_data_rules().keeps_guesses)
        return self._target_probe.examine(classes, sets) if probe and sets else classes

    @cached_property
    def _target_probe(self) -> TargetProbe:
        return TargetProbe(self._open_set, self.fresh, self.loss)

    def _open_set(self, data: Data) -> Batches:
        return self._open_batches(data, 1, torch.device("cpu"), BUILD_SEED)

    def _open_batches(self, data: Data, batch_size: int, device: torch.device, seed: int) -> Batches:
        workers = WorkerOptions(self.num_workers, pin_memory=True, seed=seed)
        batches = open_batches(data, batch_size, self.collate, device, workers)
        if isinstance(batches.collate, RenumberingCollate):  # it comes from batches that already hide the person
            return batches
        return replace(batches, collate=hide_person(batches.collate, self.person))

    @property
    def privacy_unit(self) -> Unit:
        """The unit of differential privacy."""
        return "example" if self.person is None else "person"

    def find_people(self, examples: Examples, check: Callable[[], None] = no_check) -> People | None:
        """Group examples by person, or return None if the task names none. Raise ConfigError for an invalid ID."""
        return None if self.person is None else find_people(examples, self.person, check)

    def find_units(
        self, examples: Examples, check: Callable[[], None] = no_check, *, held_out: bool = False
    ) -> People | None:
        """Return the privacy units that private releases use, or None if each example is one.

        A unit is a person, or else a record with its copies. ``examples`` is the training set or the held-out set.
        """
        return thin_units(self, examples, lambda records: self._group(records, check), held_out=held_out)

    def _group(self, examples: Examples, check: Callable[[], None]) -> People | None:
        if self.person is None:
            return self._find_copies(examples, check, choose_row_rule(self.equal_rows))
        return self.find_people(examples, check)

    def draw_training_set(self, job: TrainingJob) -> Data:
        """Call ``train_data`` for a job. Its draws follow the job's seed unless they may affect the held-out set."""
        if job.privacy is not None or job.has_checked_split:
            return self.train_data()  # the ledger has checked only this draw, and the server chooses the job's seed

        def overlaps(data: Data) -> bool:
            with suppress(Exception), split_seed():  # the check is a diagnostic, and must not fail the round
                return sets_overlap(self._list_records(data), self.open_records(held_out=True))
            return True

        return draw_training_set(
            self.train_data, self.test_data, lambda data: digest_set(self._list_records(data)), overlaps, job.seed
        )

    def open_records(self, *, held_out: bool) -> Examples | None:
        """Return the held-out or the training examples, for the overlap check. A stream gives None."""
        return self._list_records(self.test_data() if held_out else self.train_data())

    def _list_records(self, data: Data | None) -> Examples | None:
        return None if data is None else list_records(self._open_set(data))

    def training_batches(self, job: TrainingJob, device: torch.device, *, private: bool) -> Batches:
        """Return the training set's batches; with ``private``, raise ConfigError if DP-SGD cannot sample from it."""
        data = self.train_data() if private else self.draw_training_set(job)
        batches = replace(self.batches(data, job.training.batch_size, device, job.seed), check=lambda: job.report(0))
        batches = for_poisson_sampling(batches) if private else batches
        note_batch_size(data, batches)
        return batches

    def layout(self) -> Layout:
        """Return the module's layout; raise ConfigError if nothing is trainable or a tensor is unsupported."""
        return self._structure[0]

    def initial(self, seed: int) -> Model:
        """Build an initial model with all random generators seeded from ``seed``.

        It has the task's class names. Without ``labels``, the data functions are called for them, and may fail.
        """
        layout = self.layout()  # first, because the model function may draw a split and cache it
        labels = self.labels or choose_labels(self.describe_classes())
        module, state = self._build(seed), self.base_state
        model = view_module(module, layout)
        if state.sha256 and read_base_state(module).sha256 != state.sha256:
            # The base is random. Sites keep their own state, such as its scales, so it must be the one that they build.
            model = replace(model, frozen=view_base(layout, self.frozen_tensors()))
        return model.with_labels(labels).with_base_state(state.to_json())

    @property
    def base_state(self) -> BaseState:
        """The fingerprints of the base's state that is not among the layout's tensors."""
        return self._structure[2]

    def compare_base(self, base_state: str) -> str:
        """Return how the module differs from a model's ``Layout.base_state``, or ""."""
        expected = BaseState.from_json(base_state)
        if not expected.describe_difference(self.base_state):
            return ""
        return expected.describe_difference(read_base_state(self.fresh()))  # the checkpoint may have been replaced

    def fresh(self) -> nn.Module:
        """Build the module on the CPU with a fixed seed, without loading weights into it."""
        return self._build(BUILD_SEED)

    def frozen_tensors(self) -> Mapping[str, memoryview]:
        """Build the module, and return views of the bytes of its frozen parameters by name."""
        return view_frozen(self.fresh())

    def run_on_zeros(self, module: nn.Module) -> None:
        """Call ``loss`` on the CPU with a training batch whose tensors are zeroed, to observe the order of layers."""
        cpu = torch.device("cpu")
        with isolated_randomness(BUILD_SEED, cpu), torch.no_grad():
            batch = next(iter(self.batches(self.train_data(), 2, cpu)))
            self.loss(module, map_batch(lambda leaf: torch.zeros_like(leaf) if torch.is_tensor(leaf) else leaf, batch))

    def train(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train with the settings in ``job.training``.

        The reported example count is the dataset size, even if training stops early. If no step is taken, it is 0 and
        the model is returned unchanged.

        Raises:
            LayoutMismatch: ``received`` does not match the task's layout.
            InvalidUpdate: a loss or a trained value is not finite.
            ConfigError: the data or optimizer is unsupported, the loss is not a scalar, or the device is unavailable.
            StoreError: a checkpoint could not be written.
        """
        with use_labels(received.layout.labels):
            if self.train_function is not None:
                return self._train_by_function(self.train_function, received, job)
            return self._train(received, apply_settings(self.recipe, job), None)

    def private_terms(self, job: TrainingJob) -> DpSgdParameters:
        """Compute the steps, sample rate and noise multiplier that ``job.privacy`` implies for this dataset.

        Raises:
            ConfigError: the task has a custom training loop, a stream, a sampler or no examples, or the target ε is
                unreachable.
            CannotLearn: a step on synthetic values, taken once per run, shows that DP-SGD would train on noise alone.
        """
        if job.privacy is None:
            raise ConfigError("DP-SGD needs privacy settings, but job.privacy is None")
        if self.train_function is not None:
            raise ConfigError(
                f"task {self.name!r} has a custom train_function, to which DP-SGD cannot be applied",
                hint="remove train_function to use the built-in training loop",
            )
        data = self.training_batches(apply_settings(self.recipe, job), torch.device("cpu"), private=True)
        if len(data.examples):
            self.rehearsals.require(job, partial(self._rehearse, job, data))
        people = self.find_units(data.examples, data.check)
        num_units = len(data.examples if people is None else people)
        terms = select_private_training(job).calibrate(num_units, job.round)
        if terms.momentum and find_structure(self.layout().with_structure(job.structure)).is_lora_only:
            terms = replace(terms, momentum=0.0)  # one step that overshoots can ruin a pretrained model
        observed = self._observed_structures.get(repr(job.training.parameters), "")
        return replace(terms, unit=self.privacy_unit, observed_structure=observed)

    def train_privately(self, received: Model, job: TrainingJob) -> LocalResult:
        """Train with DP-SGD (Abadi et al. 2016). The training loss has no noise, so it is not reported.

        Raises:
            ConfigError: ``private_terms`` fails, or the task keeps state between examples that cannot be restored.
            TaskFailed: the machine has stopped working, so the result would be noise.
        """
        with use_labels(received.layout.labels):
            terms, job = repeat_measurement(self.private_terms(job), job)
            result = self._train(received, job, terms)
            self.rehearsals.require(job, partial(self._rehearse, job))
        return result

    def sum_clipped_gradients(self, received: Model, job: TrainingJob) -> ClippedSum:
        """Take this site's part in a step with shared noise; see ``SharedNoiseTask``."""
        result = self._sum_clipped_gradients(received, job)
        self.rehearsals.require(job, partial(self._rehearse, job))
        return result

    def _sum_clipped_gradients(self, received: Model, job: TrainingJob) -> ClippedSum:
        terms, module = self.private_terms(job), self.load_module(received)
        data = self.training_batches(job, self.checked_device, private=True)
        people = self.find_units(data.examples, data.check)
        tuning = self._read_tuning(terms, job)
        method, statistics_S = self._build_dp_sgd(terms, job, module, data, people, tuning), None
        if tuning is not None:
            statistics_S = tuning.sum_statistics(method)
        sums = method.sum_first_step()
        self.rehearsals.note_example(job, method.try_example())
        parts = [sums[tensor.name].flatten().float() for tensor in received.layout.of(Role.TRAINABLE)]
        return build_clipped_sum(terms, torch.cat(parts).numpy(), statistics_S)

    def _rehearse(self, job: TrainingJob, data: Batches | None = None) -> bool:
        """Rehearse DP-SGD with the task's own initial weights; see ``rehearse``."""
        if data is None:
            data = self.training_batches(job, self.checked_device, private=True)
        data, layout = replace(data, device=self.checked_device), self.layout()
        module = self.fresh().to(data.device)
        runner, losses = AutocastRunner(module, self.precision, data.device), self.private_losses
        observe = cache(partial(observe_structure, runner, losses, data, job, layout, self.head))
        batched = infer_example_losses(losses, lambda: module)
        at_once = self.examples_at_once or self.micro_batch_size
        search = BatchSearch(runner, batched, data, job, at_once, self.encoder_cache_bytes)
        search.optimizer_bytes = self.rehearsals.get_optimizer_bytes(job)

        def step(synthetic: Batches, terms: DpSgdParameters, people: People | None) -> Iterator[None]:
            self.rehearsals.note_batch_size(job, search.size)
            observed = layout.with_structure(observe())  # before DP-SGD adds its hooks
            uncharged, store = replace(job, charged_rate=None), OutputStore(self.encoder_cache_bytes)
            method = self._build_dp_sgd(terms, uncharged, module, synthetic, people, store=store)
            return take_step(method, observed, job)

        state = ModelState(module, parameters=False)  # the model function may return the same module every time
        try:
            result = rehearse(runner, losses, data, job, self.privacy_unit, step, search=search)
            self.note_structure(job, observe())
            return result
        finally:
            state.restore()

    def note_structure(self, job: TrainingJob, structure: str) -> None:
        """Keep the structure that a rehearsal has observed, if any, for the job's parameters."""
        if structure:
            self._observed_structures[repr(job.training.parameters)] = structure

    @cached_property
    def _observed_structures(self) -> dict[str, str]:
        return {}

    @cached_property
    def private_losses(self) -> Losses:
        """The losses that DP-SGD trains on."""
        weights = WeightRules(self.source_files, self.public_class_weights, self.clip_by_class)
        return Losses(self.loss, self.example_losses, weights)

    def describe_class_weights(self) -> DataNotes:
        """Return what DP-SGD does with class weights. Raise ConfigError if it cannot read the training set."""
        device = self.checked_device
        runner = AutocastRunner(self.fresh().to(device), self.precision, device)
        data = for_poisson_sampling(self.batches(self.train_data(), 1, device))
        return describe_weights(runner, self.private_losses, data)

    def _read_tuning(self, terms: DpSgdParameters, job: TrainingJob) -> RoundTuning | None:
        if not select_private_training(terms.privacy).measuring_rounds:
            return None
        return RoundTuning(terms, self.layout(), job)

    def _build_dp_sgd(
        self,
        terms: DpSgdParameters,
        job: TrainingJob,
        module: nn.Module,
        data: Batches,
        people: People | None,
        tuning: RoundTuning | None = None,
        store: OutputStore | None = None,
    ) -> DpSgd:
        require_charged(terms, job, len(data.examples if people is None else people))
        return build_dp_sgd(
            AutocastRunner(module, self.precision, data.device),
            Ranks(),
            data,
            infer_example_losses(self.private_losses, lambda: module),
            terms,
            seed=job.seed,
            at_once=self.rehearsals.limit_batch_size(job, self.examples_at_once or self.micro_batch_size),
            scales_loss=needs_loss_scale(self.precision, module),
            people=people,
            tuning=tuning,
            store=store or self._encoder_outputs,
            settings=job.training.parameters,
        )

    def open_training_set(self, _received: Model, job: TrainingJob, check: Callable[[], None]) -> TorchSet:
        """Return the single training examples, for EWC and replay. Raise ConfigError if they are a stream."""
        return TorchSet(self, self.load_module, job.seed, check, self.draw_training_set(job))

    def evaluate(self, model: Model) -> Measurement:
        """Compute the mean loss and ``metrics`` on the held-out set.

        Raises:
            LayoutMismatch: ``model`` does not match the task's layout.
            ConfigError: a metric is named "loss", or ``test_data`` returns no dataset.
        """
        return self.evaluate_interruptibly(model, no_check)

    def evaluate_interruptibly(self, model: Model, check: Callable[[], None]) -> Measurement:
        """Evaluate like ``evaluate``. ``check`` is called before every batch and raises to cancel."""
        self.layout()  # as in training, the model function is the first that may draw a split and cache it
        examples = self.test_data()
        if examples is None or length_of(examples) == 0:
            return Measurement(num_examples=0, metrics={})
        module = self.load_module(model)
        with module_mode(module, training=False), torch.no_grad(), use_labels(model.layout.labels):
            return self.measured(module, examples, self.checked_device, check)

    def describe_counts(self, _model: Model) -> CountLayout | None:
        """Return the layout of the counts, if ``metrics`` is a ``PooledMetrics``."""
        return self.metrics.layout if isinstance(self.metrics, PooledMetrics) else None

    def outline_evaluation(self) -> EvaluationOutline:
        """Describe the evaluation without calling ``test_data``."""
        outline = EvaluationOutline(
            has_held_out=getattr(self.test_data, "function", None) is not no_test_data,
            may_count=False,
            splits_metrics=True,
            find_means=partial(find_means, self),
            find_predictions=partial(find_predictions, self),
            obstacle="; ".join((self.recipe and self.recipe.private_obstacle) or ()),
        )
        if self.metrics is None:
            return replace(outline, metrics=("loss",))
        if not isinstance(self.metrics, PooledMetrics):
            return outline
        outline = replace(outline, may_count=True, counts=self.metrics.layout)
        if self.metrics.extra is not None:
            return outline
        return replace(outline, metrics=("loss", *self.metrics.layout.metrics))

    def evaluate_examples(self, model: Model) -> Iterator[Mapping[str, float]]:
        """Yield ``loss`` and ``metrics`` of each held-out record alone and once, for private evaluation."""
        return chain.from_iterable(self._evaluate_units(model, slice(None), by_person=False))

    def rehearse_evaluation(self) -> None:
        """Raise ConfigError if the evaluation of a synthetic example fails on the task's GPU. It is tried once."""
        if self.checked_device.type == "cpu" or self.rehearsals.has_evaluated:
            return
        self.layout()  # the model function is the first that may draw a split and cache it
        examples = self.test_data()
        if examples is not None:
            rehearse_evaluation(self._evaluator, self.fresh(), self.test_batches(examples, self.checked_device))
        self.rehearsals.has_evaluated = True

    def evaluate_people(self, model: Model, share: slice = slice(None)) -> Iterator[Sequence[Mapping[str, float]]]:
        """Yield the results of ``evaluate_examples`` for each held-out person, or for a ``share`` of the people."""
        if self.person is None:
            raise ConfigError(f"task {self.name!r} names no person")
        return self._evaluate_units(model, share, by_person=True)

    def _evaluate_units(
        self, model: Model, share: slice, *, by_person: bool
    ) -> Iterator[Sequence[Mapping[str, float]]]:
        require_separate_records(self.recipe)
        self.rehearse_evaluation()
        module = self.load_module(model)
        with use_labels(model.layout.labels):
            data, units = self.open_held_out_units(self.checked_device, share, by_person=by_person)
        return regroup(self._evaluator.evaluate_separately(module, data), units)

    def open_held_out_units(
        self, device: torch.device, share: slice = slice(None), *, by_person: bool = True
    ) -> tuple[Batches, list[list[int]]]:
        """Return the examples that private evaluation reads, ordered by privacy unit, and the indices of each unit."""
        held_out = self.test_data()
        data = self.test_batches(() if held_out is None else held_out, device)
        examples: Any = distinct_examples(data)
        units = [[index] for index in range(len(examples))]
        if self.person is None:
            records = self.find_units(examples, held_out=True)
            if records is not None:
                units = [[int(copies[0])] for copies in records.examples]
        elif by_person:
            units = order_by_person(cast("People", self.find_units(examples, held_out=True)))
        ordered = Subset(examples, list(chain.from_iterable(units[share])))
        return replace(data, examples=ordered, order=None), units[share]

    def fingerprint_split(self, check: Callable[[], None]) -> str:
        """Return a digest of the held-out examples, or "" if one of them, or its person, is also trained on."""
        with isolated_randomness(BUILD_SEED, torch.device("cpu")):
            cpu, held_out = torch.device("cpu"), self.test_data()
            training = self.batches(self.train_data(), 1, cpu)
            if training.is_stream:  # it may be endless, so no example can be ruled out
                return ""
            examples = distinct_examples(self.test_batches(() if held_out is None else held_out, cpu))
            if self.person is not None:
                return fingerprint_people(training.examples, examples, self.person, check)
            return fingerprint_records(training.examples, examples, check, choose_row_rule(self.equal_rows))

    def fingerprint_sample(self) -> str:
        """Return a cheap digest of both sets, which changes when records are added, removed or reordered."""
        cpu, digests = torch.device("cpu"), []
        with isolated_randomness(BUILD_SEED, cpu):
            for data in (self.train_data(), self.test_data()):
                batches = self.batches(() if data is None else data, 1, cpu)
                if batches.is_stream:  # it has no cheap sample; the caller must compare every example
                    return ""
                digests += [
                    hash_sample(batches.examples, self.person),
                    str(batches.order and length_of(batches.order.source)),
                ]
        return "/".join(digests)

    def measured(
        self, model: Callable[..., Any], examples: Data, device: torch.device, check: Callable[[], None]
    ) -> Measurement:
        """Evaluate a module in evaluation mode, or an equivalent callable, calling ``check`` before every batch."""
        return self._evaluator.evaluate(model, replace(self.test_batches(examples, device), check=check))

    def test_batches(self, data: Data, device: torch.device) -> Batches:
        """Return the batches of the result of ``test_data``."""
        batches = self.batches(data, own_batch_size(data) or self.evaluation_batch_size, device)
        return replace(batches, order=batches.order and replace(batches.order, drop_last=False))

    @property
    def _evaluator(self) -> Evaluator:
        return Evaluator.for_task(self)

    def _train(self, received: Model, job: TrainingJob, terms: DpSgdParameters | None) -> LocalResult:
        module, private, job = self.load_module(received), terms is not None, with_proximal_term(received, job)
        data = self.training_batches(job, self.checked_device, private=private)
        people = self.find_units(data.examples, data.check) if private else None
        plan = data.plan(job) if people is None else plan_people(job.training, people)
        if not plan.num_steps:
            return LocalResult(model=received, num_examples=0, num_steps=0)
        scale = LossScale() if needs_loss_scale(self.precision, module) and not private else None
        method: GradientMethod
        tuning, optimizer, last_step = None, self.optimizer, plan.num_steps
        if terms is not None:
            tuning, last_step = self._read_tuning(terms, job), terms.steps
            method = dp_sgd = self._build_dp_sgd(terms, job, module, data, people, tuning)
            if tuning is not None:
                job = tuning.job
            if select_private_training(terms.privacy).replaces_optimizer:
                optimizer = None
        job = apply_schedule(self.recipe, job, last_step, plan.num_examples)
        updater = Updater(
            module,
            job.training,
            optimizer,
            received.arrays(),
            private=private,
            loss_scale=scale,
            corrector=job.corrector,
        )
        if terms is None:
            method = MinibatchGradient(
                module, data, self.loss, job, plan, updater, self.micro_batch_size, self.precision
            )
        kept = None
        if job.training.keep_optimizer_state:
            kept = KeptOptimizer(updater.optimizer, updater.named_weights, job.state)
            kept.restore()  # a checkpoint of this round then replaces it
        checkpoint = Checkpoint.for_job(job, received, plan.num_examples, self._checkpoint_variant(job, updater))
        progress = train_module(module, job, method, data.device, checkpoint, self.checkpoint_seconds, updater)
        extras = tuning.finish(dp_sgd) if tuning else {}
        if terms is not None:
            updater.clear()
            self.rehearsals.note_optimizer_bytes(job, updater.count_bytes(data.device))
            self.rehearsals.note_example(job, dp_sgd.try_example())
        if kept and progress.num_steps:
            kept.save()
        updater.finish()
        trained = module_to_model(module, self.layout(), received) if progress.num_steps else received
        if checkpoint:
            checkpoint.discard()
        return LocalResult(
            model=trained,
            extras=extras,
            num_examples=plan.num_examples if progress.num_steps or tuning else 0,
            num_steps=progress.num_steps,
            learning_rates=list_rates(job, progress.num_steps, last_step),
            metrics={"loss": progress.loss_sum / progress.num_seen}
            if job.privacy is None and progress.num_seen
            else {},
        )

    def _checkpoint_variant(self, job: TrainingJob, updater: Updater) -> str:
        """Describe the settings beyond those of 0.1.0 that a checkpoint depends on; "" for their defaults."""
        groups = [len(group["params"]) for group in updater.optimizer.param_groups]
        settings = {
            f"/{type(updater.optimizer).__name__}{groups}": self.optimizer,
            f"/micro-batches of {self.micro_batch_size}": self.micro_batch_size,
            f"/{self.precision}": self.precision != "as-built",
            "/per person": self.person is not None and job.privacy is not None,
            f"/{job.rounds} rounds": job.training.schedule_span == "run",
        }
        correction = f"/{job.corrector.correction.digest()}" if job.corrector and job.corrector.required else ""
        return "".join(text for text, applies in settings.items() if applies) + correction

    def _train_by_function(self, train: Train, received: Model, job: TrainingJob) -> LocalResult:
        module, examples = self.load_module(received), self.draw_training_set(job)
        if length_of(examples) == 0:
            return LocalResult(model=received, num_examples=0, num_steps=0)
        if self._find_table(examples):
            raise ConfigError(
                f"task {self.name!r} numbers its classes differently from the run, and has its own train_function",
                hint="number the classes like the run",
            )
        tracked_job, num_steps = track_steps(with_proximal_term(received, job))
        with isolated_randomness(job.seed, self.checked_device), module_mode(module, training=True):
            num_examples, metrics = train(module, examples, tracked_job)
        return LocalResult(
            model=module_to_model(module, self.layout(), received),
            num_examples=num_examples,
            num_steps=num_steps(),
            metrics=flatten_metrics(metrics, num_examples),
        )

    @cached_property
    def _structure(self) -> tuple[Layout, DeclaredNames, BaseState]:
        module = self._build(BUILD_SEED)
        return module_to_layout(module), describe_outputs(module), read_base_state(module)

    @cached_property
    def rehearsals(self) -> Rehearsals:
        """The record of the task's steps on synthetic values."""
        return Rehearsals()

    @cached_property
    def probed_metrics(self) -> dict[str, MetricFindings]:
        """The results of testing the metrics on synthetic examples, by the plan's parameters."""
        return {}

    @cached_property
    def _find_copies(self) -> CopyFinder:
        return CopyFinder()

    @cached_property
    def _encoder_outputs(self) -> OutputStore:
        return OutputStore(self.encoder_cache_bytes)

    @cached_property
    def checked_device(self) -> torch.device:
        """Training device. Raises ConfigError if it is not available on this machine."""
        return parse_device(self.device, self.name)

    def _build(self, seed: int) -> nn.Module:
        with isolated_randomness(seed, torch.device("cpu")), secret_splits():
            module = self.model()
        disable_repacking(module)
        return module

    def load_module(self, model: Model) -> nn.Module:
        model.layout.require(self.layout(), f"task {self.name!r}")
        module = self.fresh()
        require_base_state(module, model.layout)
        load_model(module, model, device=self.checked_device)
        return module


def require_sized(examples: Examples, task: str) -> Examples:
    """Return a task's dataset; raise ConfigError if it has no length."""
    if not hasattr(examples, "__len__"):
        raise ConfigError(
            f"the data of task {task!r} is a {type(examples).__name__}, which has no length",
            hint="give a map-style Dataset or a list",
        )
    return examples
