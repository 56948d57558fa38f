"""Pass clipped sums and per-example metrics from rank 0 to the site's worker, which adds their noise.

The files are as sensitive as the records. Only the site's user can read them, and they end with the job's folder.
"""

from __future__ import annotations

import base64
import json
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any

import numpy as np
import safetensors.numpy
from torch import Tensor

from ....algorithms.interface import Vector
from ....algorithms.tuning.statistics import Floats
from ....core.files import storage_errors, write_private
from ....metrics.layout import CountLayout
from ....metrics.predictions import CountedMetrics, Predictions
from ....models.layout import Layout, Role
from ..elastic.job_folder import JobFolder

Metrics = Mapping[str, float]

_SUMS, _METRICS = "sums.safetensors", "metrics.jsonl"


def write_sums(folder: JobFolder, layout: Layout, sums: Mapping[str, Tensor], statistics_S: Floats | None) -> None:
    """Write the clipped sums in the order of the layout, and the sum of a tuned run's statistics."""
    parts = [sums[tensor.name].flatten().float().numpy() for tensor in layout.of(Role.TRAINABLE)]
    arrays = {"gradients": np.concatenate(parts)}
    if statistics_S is not None:
        arrays["statistics"] = statistics_S
    write_private(folder.path / _SUMS, safetensors.numpy.save(arrays))


def read_sums(folder: JobFolder) -> tuple[Vector, Floats | None]:
    """Return the clipped sums as one vector, and the statistics."""
    with storage_errors(f"reading {folder.path / _SUMS}"):
        arrays = safetensors.numpy.load_file(folder.path / _SUMS)
    return arrays["gradients"], arrays.get("statistics")


def write_metrics(folder: JobFolder, units: Iterable[Sequence[Metrics]]) -> None:
    """Write the metrics of each privacy unit's examples as one line."""
    write_private(folder.path / _METRICS, "\n".join(json.dumps(list(map(_encode, unit))) for unit in units))


def read_metrics(folder: JobFolder) -> Iterator[list[Metrics]]:
    """Return the metrics of each privacy unit. The folder may be removed before they are used."""
    with storage_errors(f"reading {folder.path / _METRICS}"):
        lines = (folder.path / _METRICS).read_text().splitlines()
    return (list(map(_decode, json.loads(line))) for line in lines)


def _encode(metrics: Metrics) -> dict[str, Any]:
    if not isinstance(metrics, CountedMetrics):
        return {"values": metrics}
    predictions = []
    for one in metrics.source:
        content = safetensors.numpy.save({name: np.ascontiguousarray(array) for name, array in asdict(one).items()})
        predictions.append(base64.b64encode(zlib.compress(content)).decode())  # a confusion matrix is mostly zeros
    return {"values": metrics, "layout": asdict(metrics.layout), "predictions": predictions}


def _decode(encoded: Mapping[str, Any]) -> Metrics:
    if "layout" not in encoded:
        return dict(encoded["values"])
    contents = [zlib.decompress(base64.b64decode(text)) for text in encoded["predictions"]]
    predictions = [Predictions(**safetensors.numpy.load(content)) for content in contents]
    return CountedMetrics(encoded["values"], CountLayout(**encoded["layout"]), predictions)
