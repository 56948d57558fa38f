"""``layout = "auto"``: measures the task at this site, and plans."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from ....core.files import private_folder, write_private
from ....core.logs import log_event
from ....plan import LocalTraining
from ...cluster_settings import MULTI_STAGE_SCHEDULES, ClusterSettings, ParallelLayout
from ...task import no_report
from ..elastic.machine import default_processes
from ..model.micro_batches import micro_batch_size
from ..planner.estimate import Candidate, Estimate, estimate
from ..planner.explain import describe, explain_choice
from ..planner.hardware import Hardware
from ..planner.model import ParameterBytes, parameter_bytes
from ..planner.search import SearchLimits, SearchResult, search
from .probe_result import ProbedSite, read_probe
from .site_task import SiteTask, run_measurement_job

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class AutoLayout:
    """A layout, the settings that go with it, and how it was found."""

    layout: ParallelLayout
    settings: ClusterSettings
    plan: SearchResult
    hardware: Hardware
    half_speedup: float


def choose_layout(
    task: SiteTask,
    training: LocalTraining,
    *,
    fresh: bool = False,
    report: Callable[[int], None] = no_report,
    pipelines: bool = True,
) -> AutoLayout:
    """The fastest layout that fits for steps as ``training`` says; what ``site.toml`` settles stays.

    What was measured is kept in the task's folder, and used again for the same code, settings, batch size and optimizer
    unless ``fresh``. ``report`` is called with the number of blocks measured so far; what it raises ends measuring.
    Without ``pipelines`` no layout has several stages.

    Raises:
        ConfigError: none fits, or the task cannot be trained.
        FoedusError: the ranks that measure failed.
    """
    site = load_or_probe(task, training, fresh=fresh, report=report)
    plan = plan_layout(site, task.settings, training, pipelines=pipelines)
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
    """What the ranks of all machines measured of the task, now or, unless ``fresh``, before; ``report`` as above.

    Raises:
        FoedusError: they failed.
    """
    path = task.folder / "probes" / f"{_identity(task, training)}.json"
    return (None if fresh else read_probe(path)) or _measured(task, training, path, report)


def plan_layout(
    site: ProbedSite, settings: ClusterSettings, training: LocalTraining, *, pipelines: bool = True
) -> SearchResult:
    """Search for the best layout of a measured task, with ``pipelines`` or without.

    Raises:
        ConfigError: none fits.
    """
    limits = SearchLimits(
        micro=settings.micro_batch_size,
        recompute=settings.recompute if "recompute" in settings.model_fields_set else None,
        virtual=_stages_a_rank(settings),
        max_pp=None if site.is_sequence and pipelines else 1,
    )
    return search(site.model(), site.hardware(), training.batch_size, _numbers(site, settings, training), limits)


def estimate_layout(
    site: ProbedSite, layout: ParallelLayout, settings: ClusterSettings, training: LocalTraining
) -> Estimate:
    """What a step of a measured task would take in a layout."""
    candidate = Candidate(
        dp=layout.dp,
        tp=layout.tp,
        pp=layout.pp,
        shard=layout.shard,
        micro=micro_batch_size(settings, layout, training.batch_size),
        recompute=settings.recompute,
        virtual=_stages_a_rank(settings) if layout.pp > 1 else 1,
    )
    return estimate(site.model(), site.hardware(), training.batch_size, _numbers(site, settings, training), candidate)


def _stages_a_rank(settings: ClusterSettings) -> int:
    return 2 if settings.schedule in MULTI_STAGE_SCHEDULES else 1


def _numbers(site: ProbedSite, settings: ClusterSettings, training: LocalTraining) -> ParameterBytes:
    return parameter_bytes(
        site.item_bytes,
        "momentum" if training.optimizer == "sgd" and training.momentum else training.optimizer,
        half=settings.precision != "as-built",
        half_exchange=settings.compression in ("bf16", "fp16"),
    )


def _measured(task: SiteTask, training: LocalTraining, path: Path, report: Callable[[int], None]) -> ProbedSite:
    """Let the ranks of all machines measure, and keep what they say."""
    settings = task.settings
    processes = settings.processes_per_machine or default_processes()
    layout = ParallelLayout(dp=processes * settings.machines)
    offered = settings.model_copy(update={"processes_per_machine": processes})
    with run_measurement_job(task, "probe", layout, offered, training, report) as folder:
        site = read_probe(folder.path / "probe.json")
    if site is None:
        raise AssertionError("ranks that succeed leave what they measured")
    private_folder(path.parent)
    write_private(path, site.model_dump_json())
    return site


def _identity(task: SiteTask, training: LocalTraining) -> str:
    """What a measurement holds for, as hex."""
    settings = task.settings.model_dump_json(include={"precision", "machines", "processes_per_machine"})
    trained = training.model_dump_json(include={"batch_size", "optimizer", "momentum"})
    text = f"{task.code_sha256}/{task.entry.model_dump_json()}/{settings}/{trained}"
    return hashlib.sha256(text.encode()).hexdigest()[:16]
