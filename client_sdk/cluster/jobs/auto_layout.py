"""Choose data, tensor and pipeline parallelism (``layout = "auto"``) by benchmarking the task at this site."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ....core.files import private_folder, write_private
from ....core.logs import log_event
from ....plan import LocalTraining
from ...config.cluster import MULTI_STAGE_SCHEDULES, ClusterSettings, ParallelLayout
from ...task import no_report
from ..elastic.machine import default_processes
from ..model.micro_batches import micro_batch_size
from ..planner.estimate import Candidate, CostEstimate, estimate
from ..planner.explain import describe, explain_choice
from ..planner.hardware import Hardware
from ..planner.model import ParameterBytes, parameter_bytes
from ..planner.search import SearchLimits, SearchResult, search
from ..torch_versions import PIPELINE_VERSION, SHARDING_VERSION, TORCH_VERSION
from .probe_result import ProbedSite, read_probe
from .site_task import SiteTask, run_measurement_job

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AutoLayout:
    """A selected layout with its settings and the search that produced it."""

    layout: ParallelLayout
    settings: ClusterSettings
    plan: SearchResult
    hardware: Hardware
    half_speedup: float  # measured speed-up under bfloat16 autocast


def choose_layout(
    task: SiteTask,
    training: LocalTraining,
    *,
    fresh: bool = False,
    report: Callable[[int], None] = no_report,
    pipelines: bool = True,
) -> AutoLayout:
    """Return the fastest layout that fits in memory, respecting the values set in ``site.toml``.

    The benchmark (probe) is cached per task code, settings, batch size and optimizer; ``fresh`` bypasses the cache.
    ``report`` receives the number of model blocks probed so far and may raise to cancel. ``pipelines=False`` excludes
    pipeline parallelism.

    Raises:
        ConfigError: If no layout fits or the task cannot be trained.
        FoedusError: If the probe job failed.
    """
    site = load_or_probe(task, training, fresh=fresh, report=report)
    plan = plan_layout(site, task.settings, training, pipelines=pipelines, max_micro=task.max_micro_batch_size)
    c, hardware = plan.chosen.candidate, site.hardware()
    log_event(
        log, "layout_chosen", task=task.name, layout=describe(c), step_seconds=plan.chosen.seconds,
        reason=explain_choice(plan, hardware),
    )  # fmt: skip
    return AutoLayout(
        layout=ParallelLayout(dp=c.dp, tp=c.tp, pp=c.pp, shard=c.shard),
        settings=task.settings.model_copy(update={"micro_batch_size": c.micro, "recompute": c.recompute}),
        plan=plan,
        hardware=hardware,
        half_speedup=site.half_speedup,
    )


def load_or_probe(
    task: SiteTask, training: LocalTraining, *, fresh: bool = False, report: Callable[[int], None] = no_report
) -> ProbedSite:
    """Return the cached probe, or run a probe job if there is none or ``fresh`` is set."""
    path = task.folder / "probes" / f"{_cache_key(task, training)}.json"
    return (None if fresh else read_probe(path)) or _run_probe(task, training, path, report)


def plan_layout(
    site: ProbedSite,
    settings: ClusterSettings,
    training: LocalTraining,
    *,
    pipelines: bool = True,
    max_micro: int | None = None,
) -> SearchResult:
    """Search for the best layout of a probed task, raising ``ConfigError`` if none fits."""
    limits = SearchLimits(
        micro=settings.micro_batch_size,
        shard=None if TORCH_VERSION >= SHARDING_VERSION else False,
        recompute=settings.recompute if "recompute" in settings.model_fields_set else None,
        virtual=_stages_per_rank(settings),
        max_pp=None if site.is_sequence and pipelines and TORCH_VERSION >= PIPELINE_VERSION else 1,
        max_micro=max_micro,
    )
    return search(
        site.model(), site.hardware(), training.batch_size, _parameter_bytes(site, settings, training), limits
    )


def estimate_layout(
    site: ProbedSite, layout: ParallelLayout, settings: ClusterSettings, training: LocalTraining
) -> CostEstimate:
    """Estimate the step time and memory of a probed task under a given layout."""
    candidate = Candidate(
        dp=layout.dp,
        tp=layout.tp,
        pp=layout.pp,
        shard=layout.shard,
        micro=micro_batch_size(settings, layout, training.batch_size),
        recompute=settings.recompute,
        virtual=_stages_per_rank(settings) if layout.pp > 1 else 1,
    )
    return estimate(
        site.model(), site.hardware(), training.batch_size, _parameter_bytes(site, settings, training), candidate
    )


def _stages_per_rank(settings: ClusterSettings) -> int:
    return 2 if settings.schedule in MULTI_STAGE_SCHEDULES else 1


def _parameter_bytes(site: ProbedSite, settings: ClusterSettings, training: LocalTraining) -> ParameterBytes:
    return parameter_bytes(
        site.item_bytes,
        "momentum" if training.optimizer == "sgd" and training.momentum else training.optimizer,
        half=settings.precision != "as-built",
        half_exchange=settings.compression in ("bf16", "fp16"),
    )


def _run_probe(task: SiteTask, training: LocalTraining, path: Path, report: Callable[[int], None]) -> ProbedSite:
    """Run a probe job on all machines and cache the result at ``path``."""
    settings = task.settings
    processes = settings.processes_per_machine or default_processes()
    layout = ParallelLayout(dp=processes * settings.machines)
    probe_settings = settings.model_copy(update={"processes_per_machine": processes})
    with run_measurement_job(task, "probe", layout, probe_settings, training, report) as folder:
        site = read_probe(folder.path / "probe.json")
    if site is None:
        raise AssertionError("benchmarking the task to choose a parallel layout produced no probe.json")
    private_folder(path.parent)
    write_private(path, site.model_dump_json())
    return site


def _cache_key(task: SiteTask, training: LocalTraining) -> str:
    """Hash the inputs that a probe depends on."""
    settings = task.settings.model_dump_json(include={"precision", "machines", "processes_per_machine"})
    trained = training.model_dump_json(include={"batch_size", "optimizer", "momentum"})
    text = f"{task.code_sha256}/{task.entry.model_dump_json()}/{settings}/{trained}"
    if task.device == "cuda":
        text += f"/{default_processes()} GPUs"
    return hashlib.sha256(text.encode()).hexdigest()[:16]
