"""Checks of the values that a task passes to its ``Standardize`` layers. Other tasks pass them all.

Shape suffixes: R rows, F columns, S the layers' buffers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from ...algorithms.interface import Vector
from ...algorithms.scaling.comparison import compare_columns
from ...algorithms.scaling.histograms import Floats
from ...models.modelfile import Model
from ..task import Task, no_check
from .placement import find_torch_task

if TYPE_CHECKING:
    from .torch_task import TorchTask

SAMPLE_SIZE, LEAST_SAMPLE_SIZE = 512, 30  # examples; a few patients can differ from the others in any way
NUM_SERIES = 128
LEAST_PADDING = 0.05  # of the steps


@dataclass(frozen=True, slots=True)
class ColumnComparison:
    """The comparison of a task's columns with a scale.

    Attributes:
        sentences: The exact comparison of each column that differs grossly, by its name. It must stay at the site.
        noisy: The columns that differ in histograms with the noise of a study without DP-SGD, if that was asked for.
    """

    sentences: dict[str, str] = field(default_factory=dict)
    noisy: tuple[str, ...] = ()


def compare_task(
    task: Task,
    scale: Model | Sequence[float] | Vector,
    check: Callable[[], None] = no_check,
    *,
    held_out: bool = False,
    noisy: bool = False,
) -> ColumnComparison:
    """Compare a sample with a model's scale, or with a bare one. The task's own weights then read the sample."""
    torch_task = _find_scaled(task)
    scale_S = scale.scale if isinstance(scale, Model) else scale
    if torch_task is None or len(scale_S) != 2 * torch_task.layout().num_columns or not any(scale_S):
        return ColumnComparison()
    from ..training.standardize import name_columns  # imports torch
    from .torch_columns import read_sample, sum_histograms

    module = torch_task.load_module(scale) if isinstance(scale, Model) else torch_task.fresh()
    names, sample = name_columns(module), read_sample(torch_task, module, SAMPLE_SIZE, check, held_out=held_out)
    exact, released = [], []
    if len(sample) >= LEAST_SAMPLE_SIZE:
        exact = compare_columns(sum_histograms(sample, noisy=False), scale_S)
    if noisy and sample:
        released = compare_columns(sum_histograms(sample, noisy=True), scale_S)
    sentences = {names[one.column]: one.describe(names) for one in exact}
    return ColumnComparison(sentences, tuple(names[one.column] for one in released))


def sample_histograms(task: Task, model: Model) -> Floats | Vector | None:
    """Return the exact histograms of a sample of the training set, or None without columns or enough examples."""
    if (torch_task := _find_scaled(task)) is None:
        return None
    from .torch_columns import read_sample, sum_histograms

    sample = read_sample(torch_task, torch_task.load_module(model), SAMPLE_SIZE, no_check)
    return sum_histograms(sample, noisy=False) if len(sample) >= LEAST_SAMPLE_SIZE else None


def describe_mismatches(task: Task, model: Model, *, held_out: bool = False) -> list[str]:
    """Return a sentence for each column that differs grossly from the model's scale. It must stay at the site."""
    return [*compare_task(task, model, held_out=held_out).sentences.values()]


def list_column_names(task: Task, *, only_declared: bool = True) -> tuple[str, ...]:
    """Return the names of the columns. With ``only_declared``, there are none if the task's model declares none."""
    if (torch_task := _find_scaled(task)) is None:
        return ()
    from ..training.standardize import list_layers, name_columns

    module = torch_task.fresh()
    if only_declared and not any(layer.names for layer in list_layers(module)):
        return ()
    return tuple(name_columns(module))


def describe_padding(task: Task) -> str:
    """Return the fault and its fix if a series seems to be padded with zeros that its layer does not know about."""
    if (torch_task := _find_scaled(task)) is None:
        return ""
    from ..training.standardize import list_layers
    from .torch_columns import read_sample

    module = torch_task.fresh()
    sample = read_sample(torch_task, module, NUM_SERIES, no_check)
    for layer, series in zip(list_layers(module), zip(*sample, strict=True), strict=False):
        if layer.padding_value is None and (share := _find_padding(series)):
            return (
                f"In {share:.0%} of the steps of a series, every channel is zero. As measurements, they would "
                "distort the scale. If they are padding, pad with NaN, or give the Standardize layer "
                "padding_value=0. If they are measurements, give it padding_value=math.nan."
            )
    return ""


def _find_padding(series: Sequence[Floats]) -> float:
    """Return the share of the steps that are all zero, or 0 if they are few or look like counts."""
    rows_RF = np.concatenate(series)
    is_zero_R = ~rows_RF.any(axis=1)
    if len(rows_RF) <= len(series) or is_zero_R.mean() < LEAST_PADDING:
        return 0.0
    num_inside = sum(np.trim_zeros(np.count_nonzero(one_RF, axis=1)).tolist().count(0) for one_RF in series)
    is_at_ends = num_inside < 0.2 * is_zero_R.sum()
    has_measurement = rows_RF.shape[1] > 1 and rows_RF[~is_zero_R].all(axis=0).any()  # a channel without other zeros
    return float(is_zero_R.mean()) if is_at_ends or has_measurement else 0.0


def _find_scaled(task: Task) -> TorchTask | None:
    torch_task = find_torch_task(task)
    return torch_task if torch_task is not None and torch_task.layout().num_columns else None
