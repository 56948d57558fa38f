"""Find a synthetic example that gives a gradient, or tell a fault of the task or machine from unsuitable values."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Sequence
from typing import Any

from ....core.memory import is_out_of_memory
from ....errors import CannotLearn, ConfigError
from ...config.devices.mismatch import MISMATCH, MISMATCH_FIX, is_device_mismatch
from ..loss.losses import UnsupportedLoss
from .metadata import watch_subclasses, watch_values
from .passes import SEE_TRACEBACK, Pass, Passes, read_templates, refuse
from .synthetic import Template, can_synthesize

MACHINE_FAULT = "the step fails on this machine"

_MACHINE_ERRORS = re.compile(
    r"C compiler|Python\.h|no kernel image|not implemented for '|CUDA (driver )?error|CUBLAS_STATUS|CUDNN_STATUS"
)


def find_working_example(passes: Passes) -> Callable[[], Any] | None:
    """Return a function that makes a batch of one with a finite gradient, or None if no synthetic values suit the task.

    Raises:
        CannotLearn: the passes fail for a reason other than their values.
    """
    faults = []
    for template in read_templates(passes.data, passes.runner.any):
        failed = []
        for load in template.list_singles(subclasses_first=True):
            outcome = passes.run(load)
            if outcome.sketch is not None:
                return load
            failed.append(outcome)
        fault = _find_evident_fault(failed)
        if not passes.runner.any(fault is not None):
            fault = _find_traced_fault(passes, template, failed)
        if not passes.runner.any(fault is not None):
            return None
        faults.append(fault or explain_machine_fault(None))
    raise faults[0]  # one malformed record must not decide, so every schema had to fail


def is_machine_error(error: BaseException) -> bool:
    """Return whether an error comes from the device or the installation, whatever the input's values."""
    if isinstance(error, subprocess.SubprocessError | ImportError) or is_device_mismatch(error):
        return True
    return is_out_of_memory(error) or _MACHINE_ERRORS.search(str(error)) is not None


def explain_machine_fault(error: Exception | None) -> CannotLearn:
    """Return the refusal for an error that no input can cause. None stands for the error of another rank."""
    if error is None:
        return refuse(f"{MACHINE_FAULT} or another of the cluster", SEE_TRACEBACK)
    if is_device_mismatch(error):
        return refuse(MISMATCH, MISMATCH_FIX, error)
    if is_out_of_memory(error):
        fix = "free the device's memory, shorten the inputs, or train fewer parameters"
        return refuse("a step on one example does not fit the device's memory", fix, error)
    hint = SEE_TRACEBACK
    if isinstance(error, subprocess.SubprocessError) or "compiler" in str(error):
        hint = f"install a C compiler and Python's headers, or set TORCH_DISABLE_NATIVE_JIT=1; {hint}"
    return refuse(f"{MACHINE_FAULT} with {type(error).__name__}", hint, error)


def _find_evident_fault(failed: Sequence[Pass]) -> ConfigError | None:
    for one in failed:
        if one.error is None:
            continue
        if isinstance(one.error, ConfigError) and not one.is_task_error:  # the clipper's own diagnosis
            return one.error
        if is_machine_error(one.error) or not one.is_task_error:
            return explain_machine_fault(one.error)
    errors = [one.error for one in failed if isinstance(one.error, UnsupportedLoss)]
    if errors and len(errors) == len(failed):
        return refuse(errors[0].summary, errors[0].hint, errors[0])
    return None


def _find_traced_fault(passes: Passes, template: Template, failed: Sequence[Pass]) -> ConfigError | None:
    """Return an error if every pass raised or was detached, without having looked at a value."""
    if passes.runner.any(not all(one.error or one.is_detached for one in failed)):
        return None
    if not can_synthesize(template.single):
        return None
    load, reads = template.list_singles()[0], list[str]()
    plain = passes.run(load)
    outcome = passes.run(lambda: watch_values(watch_subclasses(template.single, load(), reads), reads), trace=True)
    if reads or repr(outcome.error) != repr(plain.error):  # real metadata may suit the task
        return None
    if outcome.reads.branched:
        return None
    if outcome.reads.exported and not (outcome.is_detached and outcome.reads.cut_graph):
        return None
    if outcome.is_detached:
        return refuse(
            "the loss has no gradient with respect to the trainable parameters",
            "compute it from the model's output without detach, item, numpy, argmax or no_grad",
        )
    if outcome.error is None:
        return None
    kind = type(outcome.error).__name__
    return refuse(f"the model or the loss raises {kind} on any single example", SEE_TRACEBACK, outcome.error)
