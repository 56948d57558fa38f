"""Run a torch task's real examples one at a time, to find those that DP-SGD would count as zero.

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
from typing import Any

from torch import nn

from ..dpsgd.checks.learnability import GUARD_MEANS
from ..dpsgd.checks.passes import open_passes, trial_mode
from ..dpsgd.checks.probe import spread_indices
from ..dpsgd.gradients.model_state import ModelState, frozen_statistics
from ..dpsgd.paths.clipper import SingleExampleClipper
from ..dpsgd.paths.clipping import ClipBound
from ..dpsgd.precision import AutocastRunner
from ..tasks.torch_task import TorchTask
from ..training.batch_types import to_device
from ..training.datasets import distinct_examples
from ..training.examples import read_example
from ..training.loading import CPU, Batches, collate_copies
from ..training.rng import isolated_randomness
from ..training.standardize import list_layers, substitute_outputs
from ..training.trainer import module_mode
from .batch_effects import describe_batch_effect
from .findings import Finding

_SPREAD = 256  # examples that are tried first, from all over the dataset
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
    def may_need_batches(self) -> bool:
        """Whether every example was read but then raised, as in a task that cannot handle a batch of one."""
        return len(self.errors) == self.num_tried > 0 and not self.num_unreadable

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


def describe_training_fault(task: TorchTask, *, compares_batches: bool) -> str:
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
            sample = [read_example(examples, index) for index in usable]
            return describe_batch_effect(open_passes(runner, task.private_losses, data), sample, _SECONDS)


def scan_training_set(
    task: TorchTask, module: nn.Module | None, seconds: float, limit: int | None = None
) -> ExampleScan | None:
    """Read and collate the training examples for up to ``seconds``, and differentiate them if there is a module.

    With a ``limit``, a random sample of that size is tried. Returns None for a stream.
    """
    data = task.batches(task.train_data(), 1, CPU)
    if module is None:
        return _scan(data, None, seconds, limit)
    device, losses = task.checked_device, task.private_losses
    runner, clipper = AutocastRunner(module.to(device), task.precision, device), SingleExampleClipper(module)
    with module_mode(module, training=True), frozen_statistics(module):
        state = ModelState(module, losses.loss, losses.example_losses)

        def measure_norm(single: Any) -> float:
            try:
                forward = partial(runner.forward, losses, to_device(single, device), 1)
                return float(clipper(forward, 1, ClipBound(1.0)).norms_B[0])
            finally:
                state.restore()

        return _scan(data, measure_norm, seconds, limit)


def scan_held_out_set(task: TorchTask, seconds: float) -> ExampleScan | None:
    """Read and collate the held-out examples for up to ``seconds``. Returns None for a stream or no data."""
    data = task.test_data()
    return None if data is None else _scan(task.test_batches(data, CPU), None, seconds)


def _scan(
    data: Batches, measure_norm: Callable[[Any], float] | None, seconds: float, limit: int | None = None
) -> ExampleScan | None:
    if data.is_stream:
        return None
    examples = distinct_examples(data)
    scan, deadline = ExampleScan(len(examples)), time.monotonic() + seconds
    indices = spread_indices(scan.total, _SPREAD)
    if limit is not None:
        indices = iter(random.Random(0).sample(range(scan.total), min(limit, scan.total)))
    with isolated_randomness(0, CPU):
        for index in indices:
            was_read = False
            try:
                example = read_example(examples, index)
                was_read = True
                single = collate_copies(data.collate, [example])
                if measure_norm is not None:
                    scan.norms[index] = measure_norm(single)
            except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
                scan.errors[index] = f"{type(error).__name__}: {error}"
                scan.num_unreadable += not was_read
            scan.num_tried += 1
            if time.monotonic() > deadline:
                break
    return scan


def check_examples(suffix: str, task: TorchTask, seconds: float, *, run_model: bool) -> list[Finding]:
    """Report the examples of both sets that raise, for a task that may never be trained with DP-SGD.

    ``suffix`` ends the name of each finding.
    """
    module = task.fresh() if run_model and task.train_function is None else None
    scans = {"training": scan_training_set(task, module, seconds), "held-out": scan_held_out_set(task, seconds)}
    findings = []
    for kind, scan in scans.items():
        if scan is None:
            continue
        finding = scan.report(f"{kind} examples{suffix}")
        if scan.may_need_batches:
            detail = f"warning: no example works alone, as DP-SGD would need: {next(iter(scan.errors.values()))}"
            finding = replace(finding, ok=True, detail=detail, hint="")
        elif finding.ok and scan.norms and (dropped := scan.describe_dropped()):
            finding = replace(finding, detail=f"{finding.detail}; warning: {dropped}")
        findings.append(finding)
    return findings
