"""Aggregation rules of other libraries, if installed: Flower (legacy and message APIs) and ByzFL.

Each library receives the updates in its native format, and any further conversion counts towards its time.

Shape suffixes: N updates, D parameters.
"""

from __future__ import annotations

import importlib
import importlib.util
import math
import sys
from types import ModuleType
from typing import Any

import numpy as np
import numpy.typing as npt
from support.timing import Workload

# Workloads with more operations take minutes per call and are skipped.
MAX_OPERATIONS = 6e9


def library_workloads(updates_ND: npt.NDArray[np.float32], f: int, m: int) -> dict[str, dict[str, Workload]]:
    """Return workloads by rule and library. ``m`` is the number of updates that Multi-Krum averages."""
    found: dict[str, dict[str, Workload]] = {}
    for library, by_rule in (
        ("flwr", _flower_legacy(updates_ND, f, m)),
        ("flwr messages", _flower_messages(updates_ND, f, m)),
        ("byzfl", _byzfl(updates_ND, f)),
    ):
        for name, work in by_rule.items():
            found.setdefault(name, {})[library] = work
    return found


def _flower_legacy(updates_ND: npt.NDArray[np.float32], f: int, m: int) -> dict[str, Workload]:
    try:
        from flwr.server.strategy import aggregate as flower
    except ImportError:
        return {}
    n, d = updates_ND.shape

    def results() -> list[Any]:  # rebuilt for each call, because Flower's Bulyan empties the list
        return [([row_D], 100 + index) for index, row_D in enumerate(updates_ND)]

    workloads: dict[str, Workload] = {
        "mean": lambda: flower.aggregate(results()),
        "median": lambda: flower.aggregate_median(results()),
        "trimmed-mean": lambda: flower.aggregate_trimmed_avg(results(), f / n + 1e-9),
        "krum": lambda: flower.aggregate_krum(results(), f, 0),
        "multi-krum": lambda: flower.aggregate_krum(results(), f, m),
        "bulyan": lambda: flower.aggregate_bulyan(results(), f, flower.aggregate_krum, to_keep=0),
    }
    if n * n * d > MAX_OPERATIONS:
        del workloads["krum"], workloads["multi-krum"]
    if n * n * d * (n - 2 * f) > MAX_OPERATIONS:
        del workloads["bulyan"]
    return workloads


def _flower_messages(updates_ND: npt.NDArray[np.float32], f: int, m: int) -> dict[str, Workload]:
    try:
        from flwr.app import Array, ArrayRecord, MetricRecord, RecordDict
        from flwr.serverapp.strategy.bulyan import aggregate_n_closest_weights
        from flwr.serverapp.strategy.multikrum import select_multikrum
        from flwr.serverapp.strategy.strategy_utils import aggregate_arrayrecords
    except ImportError:
        return {}
    n = len(updates_ND)
    records = [
        RecordDict({"a": ArrayRecord({"w": Array(row_D)}), "m": MetricRecord({"num-examples": 100 + index})})
        for index, row_D in enumerate(updates_ND)
    ]

    def bulyan() -> object:
        chosen = [[record["a"]["w"].numpy()] for record in select_multikrum(records, f, n - 2 * f)]
        middle_D = np.median(np.stack([row_D for (row_D,) in chosen]), axis=0)
        return aggregate_n_closest_weights([middle_D], chosen, n - 4 * f)

    return {
        "mean": lambda: aggregate_arrayrecords(records, "num-examples"),
        "krum": lambda: aggregate_arrayrecords(select_multikrum(records, f, 1), "num-examples"),
        "multi-krum": lambda: aggregate_arrayrecords(select_multikrum(records, f, m), "num-examples"),
        "bulyan": bulyan,
    }


def _byzfl(updates_ND: npt.NDArray[np.float32], f: int) -> dict[str, Workload]:
    if importlib.util.find_spec("byzfl") is None or importlib.util.find_spec("torch") is None:
        return {}
    import torch

    rules, preaggregators = _byzfl_modules()
    rows_ND, (n, d) = torch.from_numpy(updates_ND), updates_ND.shape
    aggregators = {
        "mean": rules.Average(),
        "median": rules.Median(),
        "trimmed-mean": rules.TrMean(f),
        "meamed": rules.Meamed(f),
        "krum": rules.Krum(f),
        "multi-krum": rules.MultiKrum(f),
        "geometric-median": rules.GeometricMedian(),
        "centered-clipping": rules.CenteredClipping(L=10, tau=1.0),
        "mda": rules.MDA(f),
    }
    if math.comb(n, f) > 10_000:
        del aggregators["mda"]
    workloads: dict[str, Workload] = {name: lambda call=call: call(rows_ND) for name, call in aggregators.items()}
    if n * (n - f) * d < MAX_OPERATIONS / 4:
        mixing, krum = preaggregators.NNM(f), rules.MultiKrum(f)
        workloads["nnm + multi-krum"] = lambda: krum(mixing(rows_ND))
    return workloads


def _byzfl_modules() -> tuple[ModuleType, ModuleType]:
    """Import ByzFL's aggregators without its top-level package, which requires torchvision."""
    spec = importlib.util.find_spec("byzfl")
    assert spec is not None
    assert spec.submodule_search_locations is not None
    for name, suffix in (("byzfl", ""), ("byzfl.aggregators", "/aggregators"), ("byzfl.utils", "/utils")):
        package = ModuleType(name)
        package.__path__ = [f"{spec.submodule_search_locations[0]}{suffix}"]
        sys.modules.setdefault(name, package)
    return importlib.import_module("byzfl.aggregators.aggregators"), importlib.import_module(
        "byzfl.aggregators.preaggregators"
    )
