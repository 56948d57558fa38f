"""Compare an ONNX file in onnxruntime with the model that it came from, and record the result beside it."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from .....core.extras import explain_imports
from .....errors import ConfigError

# onnxruntime reads this when it is loaded. By default it sends usage events to Microsoft.
os.environ["ORT_DISABLE_TELEMETRY"] = "1"

with explain_imports():
    import onnxruntime

Arrays = Mapping[str, npt.NDArray[Any]]

GRAPH = "model.onnx"
REPORT = "onnx.json"
OPSET = 18
TOLERANCE = 1e-4  # of an output's largest magnitude
_FATAL_ONLY = 4  # other errors reach the caller as exceptions


@dataclass(frozen=True, slots=True, eq=False)
class Case:
    """Synthetic inputs, the original model's outputs for them, and the sizes of their dynamic dimensions."""

    sizes: Mapping[str, int]
    inputs: Arrays
    outputs: Arrays


def verify_graph(folder: Path, cases: Sequence[Case], **details: Any) -> None:
    """Run the folder's graph on all cases, and write a report with its inputs, outputs and ``details``.

    Raises:
        ConfigError: onnxruntime fails or gives other outputs.
    """
    onnxruntime.disable_telemetry_events()  # in case the program loaded it first
    options = onnxruntime.SessionOptions()
    options.log_severity_level = _FATAL_ONLY
    try:
        session = onnxruntime.InferenceSession(folder / GRAPH, options, providers=["CPUExecutionProvider"])
    except Exception as error:  # its errors share no other base class
        raise ConfigError(f"onnxruntime cannot load the exported graph: {summarise_error(error)}") from error
    names = list(cases[0].outputs)
    scales = {name: max(_measure_scale(case.outputs[name]) for case in cases) or 1.0 for name in names}
    largest = 0.0
    for case in cases:
        sizes = ", ".join(f"{name} = {size}" for name, size in case.sizes.items())
        try:
            results = session.run(names, {one.name: case.inputs[one.name] for one in session.get_inputs()})
        except Exception as error:
            raise _refuse(f"the exported graph fails for {sizes}: {summarise_error(error)}") from error
        for name, actual in zip(names, results, strict=True):
            expected = case.outputs[name]
            if actual.squeeze().shape != expected.squeeze().shape:  # a bare squeeze() also drops a batch of one
                raise _refuse(f"output {name!r} has shape {actual.shape} instead of {expected.shape} for {sizes}")
            difference = _measure_difference(actual.squeeze(), expected.squeeze()) / scales[name]
            if not difference <= (TOLERANCE if expected.dtype.kind == "f" else 0):
                raise _refuse(f"output {name!r} differs by {difference:.2g} of its largest value for {sizes}")
            largest = max(largest, difference)
    report = {
        "inputs": {one.name: _describe(one) for one in session.get_inputs()},
        "outputs": {one.name: _describe(one) for one in session.get_outputs()},
        **details,
        "checked_sizes": [dict(case.sizes) for case in cases],
        "relative_difference": largest,
    }
    (folder / REPORT).write_text(json.dumps(report, indent=2) + "\n")


def summarise_error(error: BaseException) -> str:
    """Return the first line of a library's error, which may be pages long."""
    first_line = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {first_line[:300]}"


def _measure_scale(values: npt.NDArray[Any]) -> float:
    """Return the largest magnitude, without the huge or infinite values with which models mask logits."""
    magnitudes = np.abs(values.astype(np.float64))
    is_masked = ~np.isfinite(values) | (values <= -1e9)
    return float(magnitudes[~is_masked].max(initial=0))


def _measure_difference(actual: npt.NDArray[Any], expected: npt.NDArray[Any]) -> float:
    """Return the largest absolute difference, or NaN if only one side is NaN."""
    is_same = np.isclose(actual, expected, rtol=1e-6, atol=0, equal_nan=True) & ~(np.abs(expected) < 1e9)
    return float(np.abs(actual[~is_same].astype(np.float64) - expected[~is_same]).max(initial=0))


def _describe(value: Any) -> str:
    dtype = value.type.removeprefix("tensor(").removesuffix(")")
    dtype = {"float": "float32", "double": "float64"}.get(dtype, dtype)
    return f"{dtype}[{','.join(map(str, value.shape))}]"


def _refuse(problem: str) -> ConfigError:
    return ConfigError(
        f"in onnxruntime, {problem}; nothing was written",
        hint="remove randomness and state from the model's evaluation mode, or fix a dimension's size with --input",
    )
