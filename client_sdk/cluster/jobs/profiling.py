"""``foedus site profile``: lets ranks record their timelines, and brings these home."""

from __future__ import annotations

import shutil
from pathlib import Path

from ....core.files import storage_errors
from ....plan import LocalTraining
from ...cluster_settings import ParallelLayout
from .auto_layout import choose_layout
from .site_task import SiteTask, run_measurement_job
from .timeline import WARMUP_STEPS, merge_traces, trace_path


def record_traces(task: SiteTask, training: LocalTraining, target: Path) -> tuple[Path, ...]:
    """Record ``training.steps`` steps in the task's layout.

    The file of each rank on this machine, and the one of all these, as Chrome traces in ``target``.

    Raises:
        ConfigError: the task has no examples, or cannot train in its layout.
        StoreError: the files cannot be written.
    """
    layout, settings = task.entry.layout or ParallelLayout(), task.settings
    if layout == "auto":
        chosen = choose_layout(task, training)
        layout, settings = chosen.layout, chosen.settings
    warmed = training.model_copy(update={"steps": (training.steps or 1) + WARMUP_STEPS})
    with (
        run_measurement_job(task, "profile", layout, settings, warmed) as folder,
        storage_errors(f"writing to {target}"),
    ):
        target.mkdir(parents=True, exist_ok=True)
        found = [trace_path(folder.path, rank) for rank in range(layout.num_ranks)]
        here = [path for path in found if path.exists()]
        written = [Path(shutil.copy(path, target / path.name)) for path in here]
    together = target / "all.trace.json"
    merge_traces(written, together)
    return (*written, together)
