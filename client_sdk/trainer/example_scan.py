"""Run a torch task's real examples through the code of a study, to find those that would count as zero.

The results depend on private records, so only commands that send nothing may use them.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import islice

import numpy as np
from torch import nn

from ...errors import ConfigError
from ...plan import ExamplePrivacy, LocalTraining
from ..dpsgd.checks.learnability import GUARD_MEANS
from ..dpsgd.checks.passes import open_passes, trial_mode
from ..dpsgd.checks.probe import spread_indices
from ..dpsgd.encoder_cache.augmentation import is_augmented
from ..dpsgd.encoder_cache.encoders import can_cache
from ..dpsgd.gradients.model_state import ModelState
from ..dpsgd.loading.failures import LoadError, collect_failures
from ..dpsgd.loading.sampling import micro_batches
from ..dpsgd.precision import AutocastRunner
from ..findings import Finding
from ..task import DpSgdParameters, TrainingJob
from ..tasks.torch_dp_sgd import TaskDpSgd
from ..tasks.torch_evaluation import Evaluator, SeparateEvaluation
from ..tasks.torch_task import TorchTask
from ..training.datasets import distinct_examples
from ..training.examples import read_example
from ..training.loading import CPU, Batches
from ..training.rng import isolated_randomness
from ..training.schedule import Indices
from ..training.standardize import list_layers, substitute_outputs
from .batch_effects import describe_batch_effect, find_extremes
from .batch_norm import describe_batch_norm

_SPREAD = 256  # examples that are tried first, from all over the dataset
_AT_ONCE = 16  # the most examples between two looks at the clock
_MAX_NAMED = 5
_MAX_SHARE = 0.05  # of examples that count as zero
_FEWEST, _MOST = 64, 1000  # examples in the trial before a run, if none counts as zero and if some do
_SECONDS, _MOST_SECONDS = 5.0, 60.0  # the same
_FIX = "repair or remove these examples: they fail a plain round, and DP-SGD counts them as zero"


@dataclass(slots=True)
class ExampleScan:
    """The outcome of trying single examples.

    Attributes:
        total: The size of the dataset.
        num_tried: The number of examples that there was time for.
        num_unreadable: The number of errors that the dataset itself raised.
        errors: The error of each example that raised, by index.
        norms: The gradient norm of each of the others, by index, if a model was run.
    """

    total: int
    num_tried: int = 0
    num_unreadable: int = 0
    errors: dict[int, str] = field(default_factory=dict)
    norms: dict[int, float] = field(default_factory=dict)

    @property
    def num_dropped(self) -> int:
        """The number of examples that raise or have no finite gradient."""
        return len(self.errors) + sum(not math.isfinite(norm) for norm in self.norms.values())

    def describe_dropped(self) -> str:
        """Return the share that DP-SGD would count as zero, with causes and fixes, or "" if it is small."""
        num_dropped, num_invalid = self.num_dropped, self.num_dropped - len(self.errors)
        causes = []
        if self.errors:
            causes.append(
                f"{len(self.errors):,} raise an error, which 'foedus task check' shows: repair or remove them"
            )
        if num_invalid:
            causes.append(
                f"{num_invalid:,} have no finite gradient: impute or remove missing values, and {GUARD_MEANS}"
            )
        if num_dropped < self.num_tried and not any(0 < norm < math.inf for norm in self.norms.values()):
            causes.append("No example has a gradient alone: check the labels, and define the loss on one example")
            num_dropped = self.num_tried
        if num_dropped <= _MAX_SHARE * self.num_tried:
            return ""
        share = f"{num_dropped / self.num_tried:.0%} of the {self.num_tried:,} training examples that were tried"
        return f"DP-SGD would count {share} as zero. {'. '.join(causes)}."

    def report(self, name: str) -> Finding:
        """Return a finding that fails if an example raised."""
        tried = f"{self.total:,}" if self.num_tried == self.total else f"{self.num_tried:,} tried (of {self.total:,})"
        if not self.errors:
            return Finding(name, True, f"none of {tried} raises")
        indices = sorted(self.errors)
        named = ", ".join(map(str, indices[:_MAX_NAMED])) + (", …" if len(indices) > _MAX_NAMED else "")
        return Finding(
            name, False, f"{len(indices):,} of {tried} raise, at index {named}: {self.errors[indices[0]]}", _FIX
        )


def describe_training_fault(task: TorchTask, *, compares_batches: bool, has_statistics: bool = False) -> str:
    """Return why DP-SGD would learn a wrong model from the training set, and the fix, or ""."""
    module, device = task.fresh(), task.checked_device
    with ExitStack() as stack:
        for layer in list_layers(module):  # the model function may return the same module every time
            stack.callback(setattr, layer, "_forward_hooks", layer._forward_hooks.copy())
        substitute_outputs(module)
        scan = scan_training_set(task, module, _SECONDS, _FEWEST)
        if scan is not None and (scan.num_dropped or scan.describe_dropped()):
            scan = scan_training_set(task, module, _MOST_SECONDS, _MOST)
        if scan is None or not scan.num_tried:
            return ""
        if not has_statistics and (unnormalized := describe_batch_norm(task, module)):
            return unnormalized
        if (
            (dropped := scan.describe_dropped())
            or not compares_batches
            or 1 in (task.examples_at_once, task.micro_batch_size)
        ):
            return dropped
        data = task.batches(task.train_data(), 1, device)
        runner, examples = AutocastRunner(module, task.precision, device), distinct_examples(data)
        with trial_mode(runner, data):
            usable = [index for index, norm in scan.norms.items() if math.isfinite(norm)][:_FEWEST]
            searched = random.Random(0).sample(range(scan.total), min(_MOST, scan.total))
            extremes = find_extremes(replace(data, examples=examples, order=None).load, searched, _SECONDS / 5)
            read = partial(read_example, examples)
            passes = open_passes(runner, task.private_losses, data)
            return describe_batch_effect(passes, [*map(read, usable)], [*map(read, extremes)], _SECONDS)


def scan_training_set(
    task: TorchTask, module: nn.Module | None, seconds: float, limit: int | None = None
) -> ExampleScan | None:
    """Run the training examples through steps of DP-SGD for up to ``seconds``. Without a module, only load them.

    With a ``limit``, a random sample of that size is tried. Returns None for a stream.

    Raises:
        ConfigError: the model or the loss does not support DP-SGD.
    """
    data = _list_examples(task.batches(task.train_data(), 1, CPU))
    if data is None or module is None or not len(data.examples):
        return data if data is None else _scan(data, partial(_load, data), seconds, limit)
    data, count = replace(data, device=task.checked_device), len(data.examples)
    privacy, training = ExamplePrivacy(noise_multiplier=1.0, tune="none"), LocalTraining(steps=1)
    job = TrainingJob(run="scan", round=1, site="scan", training=training, seed=0, privacy=privacy)
    terms = DpSgdParameters(privacy, count, min(count, _AT_ONCE), steps=1, noise_multiplier=1.0)
    state = ModelState(module.to(data.device), parameters=False)  # the model function may return one module every time
    try:
        with collect_failures():  # a study's own step logs the warnings
            step = TaskDpSgd(task).build(terms, job, module, data, None, is_trial=True)

        def differentiate(scan: ExampleScan, indices: Indices) -> None:
            with collect_failures() as errors:
                norms = step.measure_norms(indices)
            scan.norms |= {index: norms[index] for index in indices.tolist() if index in norms}
            scan.errors |= {index: _describe(error) for index, error in errors.items()}

        return _scan(data, differentiate, seconds, limit)
    finally:
        state.restore()


def scan_held_out_set(task: TorchTask, module: nn.Module | None, seconds: float) -> ExampleScan | None:
    """Evaluate the held-out examples privately for up to ``seconds``. Without a module, only load them.

    Returns None for a stream or no data.
    """
    held_out = task.test_data()
    if held_out is None or (data := _list_examples(task.test_batches(held_out, CPU))) is None:
        return None
    if module is None:
        return _scan(data, partial(_load, data), seconds)
    errors: dict[str, Exception] = {}
    on_device = replace(data, device=task.checked_device)
    evaluation = SeparateEvaluation(
        Evaluator.for_task(task), module.to(on_device.device), on_device, errors.__setitem__
    )

    def evaluate(scan: ExampleScan, indices: Indices) -> None:
        for index in indices.tolist():
            evaluation.evaluate(index)
            if error := errors.pop("example_not_evaluated", None):
                scan.errors[index] = _describe(error)

    return _scan(data, evaluate, seconds)


def _list_examples(data: Batches) -> Batches | None:
    return None if data.is_stream else replace(data, examples=distinct_examples(data), order=None)


def _load(data: Batches, scan: ExampleScan, indices: Indices) -> None:
    scan.errors |= {part.members[0]: part.error for part in micro_batches(data, indices, 1, b"", 0) if part.error}


def _describe(error: Exception) -> str:
    return str(error) if isinstance(error, LoadError) else f"{type(error).__name__}: {error}"


def _scan(
    data: Batches, run: Callable[[ExampleScan, Indices], None], seconds: float, limit: int | None = None
) -> ExampleScan:
    scan, deadline = ExampleScan(len(data.examples)), time.monotonic() + seconds
    indices = spread_indices(scan.total, _SPREAD)
    if limit is not None:
        indices = iter(random.Random(0).sample(range(scan.total), min(limit, scan.total)))
    with isolated_randomness(0, CPU):
        while chosen := list(islice(indices, np.clip(scan.num_tried, 1, _AT_ONCE))):
            run(scan, np.array(chosen))
            scan.num_tried += len(chosen)
            if time.monotonic() > deadline:
                break
        for index in scan.errors:
            try:
                read_example(data.examples, index)
            except Exception:  # noqa: BLE001  (a task's own code may raise anything)
                scan.num_unreadable += 1
    return scan


def check_examples(suffix: str, task: TorchTask, seconds: float, *, run_model: bool) -> list[Finding]:
    """Report the examples of both sets that raise, for a task that may never be trained with DP-SGD.

    ``suffix`` ends the name of each finding.
    """
    module = task.fresh() if run_model and task.train_function is None else None
    try:
        training = scan_training_set(task, module, seconds)
    except ConfigError:  # the rehearsal names the cause
        training = scan_training_set(task, None, seconds)
    scans = {"training": training, "held-out": scan_held_out_set(task, None, seconds)}
    findings = []
    for kind, scan in scans.items():
        if scan is None:
            continue
        finding = scan.report(f"{kind} examples{suffix}")
        if len(scan.errors) == scan.num_tried > 0 and not scan.num_unreadable:
            detail = f"warning: no example works alone, as DP-SGD would need: {next(iter(scan.errors.values()))}"
            finding = replace(finding, ok=True, detail=detail, hint="")
        elif finding.ok and scan.norms and (dropped := scan.describe_dropped()):
            finding = replace(finding, detail=f"{finding.detail}; warning: {dropped}")
        findings.append(finding)
    return findings


def is_cache_defeated(task: TorchTask, job: TrainingJob) -> bool:
    """Return whether random augmentation keeps DP-SGD from caching the outputs of frozen layers."""
    return is_augmented(task.training_batches(job, task.checked_device, private=True)) and can_cache(task.fresh())
