"""Workloads and timing for each aggregation rule.

Shape suffixes: N updates, D parameters.
"""

from __future__ import annotations

import importlib.util
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
from foedus.aggregators import rule
from foedus.aggregators.compute import engine
from foedus.aggregators.compute.kernel_compiled import best_kernel
from foedus.aggregators.compute.kernel_numpy import NumpyKernel
from foedus.aggregators.compute.rows import ArrayRows, Rows, select_rows
from foedus.aggregators.compute.workers import Threads
from support.other_libraries import library_workloads
from support.report import make_row
from support.timing import Workload, peak_mb, time_interleaved

# Parameters in addition to f, which every rule except the mean takes.
RULES: dict[str, dict[str, Any]] = {
    "mean": {},
    "median": {},
    "trimmed-mean": {},
    "meamed": {},
    "krum": {},
    "multi-krum": {},
    "bulyan": {},
    "geometric-median": {},
    "centered-clipping": {"clip": 1.0, "iterations": 10},
    "mda": {},
    "dnc": {},
    "fltrust": {},
    "foolsgold": {},
    "nnm + multi-krum": {},
    "nnm + trimmed-mean": {},
    "bucketing + median": {},
}


@dataclass(frozen=True, slots=True)
class Size:
    """Benchmark settings for n updates of d parameters.

    Attributes:
        numpy_only: Use the numpy kernel even if the compiled one is available.
        repeats: The number of measurements. At least 3 are taken.
    """

    n: int
    d: int
    threads: int = 1
    numpy_only: bool = False
    repeats: int = 5

    @property
    def f(self) -> int:
        """The number of Byzantine sites to tolerate: 20%, capped at Bulyan's bound."""
        return max(0, min(self.n // 5, (self.n - 3) // 4))

    def params(self) -> dict[str, Any]:
        """Return the settings for the JSON result."""
        kernel = (NumpyKernel() if self.numpy_only else best_kernel()).name
        return {"n": self.n, "d": self.d, "f": self.f, "threads": self.threads, "kernel": kernel}


def measure(size: Size, names: list[str], with_peers: bool) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """Time the named rules and return the result's parameters and rows."""
    updates_ND = np.empty((size.n, size.d), np.float32)
    for index, row_D in enumerate(updates_ND):
        row_D[:] = make_update(index, size.d)
    limit_name, read_once = _read_once(updates_ND)
    libraries = library_workloads(updates_ND, size.f, size.n - size.f - 2) if with_peers else {}
    rows = []
    for name in names:
        ours = rule_workload(name, ArrayRows(updates_ND), size)
        workloads = {"ours": ours, "limit": read_once, **libraries.get(name, {})}
        if size.threads > 1:
            workloads["one thread"] = rule_workload(name, ArrayRows(updates_ND), size, threads=1)
        timings = time_interleaved(workloads, size.repeats)
        cpu = timings["ours"].cpu
        ratios = {peer: timings[peer].cpu / cpu for peer in libraries.get(name, {})}
        rows.append(
            make_row(
                name,
                cpu,
                timings["limit"].cpu,
                peer=min(ratios, key=ratios.__getitem__, default=None),
                ratio_to_peer=min(ratios.values(), default=None),
                peak_mb=peak_mb(ours),
                wall_seconds=timings["ours"].wall,
                speedup=timings["one thread"].wall / timings["ours"].wall if size.threads > 1 else None,
                ratios_to_peers=ratios,
            )
        )
    return {**size.params(), "limit": limit_name}, rows


def rule_workload(name: str, rows: Rows, size: Size, *, threads: int | None = None) -> Workload:
    """Return a workload that scores and combines the rows. It discards output blocks, which a server streams."""
    if size.numpy_only:
        engine.best_kernel = NumpyKernel
    *pre, last = name.split(" + ")
    aggregator = rule(last, pre=pre, **({} if last == "mean" else {"f": size.f}), **RULES[name])
    counts_N, workers = np.ones(rows.num_rows), Threads(threads or size.threads)
    reference = {"required": select_rows(rows, [0]), "history": rows}.get(aggregator.rule.reference)

    def work() -> None:
        decision = aggregator.decide(rows, counts_N, reference=reference, workers=workers)
        for _ in engine.combine(rows, decision.combination, workers=workers):
            pass

    return work


def make_update(index: int, d: int) -> npt.NDArray[np.float32]:
    """Generate an update: a shared direction plus site-specific noise, each of norm about √D / 100."""
    shared_D = np.random.default_rng(0).standard_normal(d, np.float32)
    shared_D += np.random.default_rng(1 + index).standard_normal(d, np.float32)
    shared_D *= np.float32(0.01)
    return shared_D


def _read_once(updates_ND: npt.NDArray[np.float32]) -> tuple[str, Workload]:
    if importlib.util.find_spec("torch") is None:
        return "numpy sum, float32", updates_ND.sum
    import torch

    return "torch sum, float32", torch.from_numpy(updates_ND).sum
