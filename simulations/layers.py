"""The choice of what to train and the check of the noise, which a server makes from the sites' reviews."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from ..client_sdk.task import Task
from ..client_sdk.tasks.layer_report import report_layers, report_size
from ..models.head_only import freeze_body
from ..models.layout import Layout
from ..models.modelfile import Model
from ..planning.layers import choose_layers, describe_head_only, watches_noise
from ..planning.noise_limit import check_noise, has_noise_limit, measure_model
from ..planning.outline import outline_round
from ..planning.resolver import RunSpec
from ..protos.messages import LayerReport
from .inprocess.cohort import make_job
from .notices import log_warnings


def settle_layers(spec: RunSpec, tasks: Mapping[str, Task], initial: Model) -> tuple[RunSpec, Model]:
    """Return the run and its initial model after the choice. Raise ConfigError like ``choose_layers``."""
    plan = spec.plan
    if not watches_noise(plan, initial.layout):
        return spec, initial
    reports = dict.fromkeys(tasks, LayerReport())
    for site, task in tasks.items():
        with suppress(Exception):  # the site's first job reports the error
            reports[site] = report_layers(task, plan, make_job(plan, 1, site), len(tasks))
    head = choose_layers(plan, reports)
    if not head:
        return spec, initial
    notice = describe_head_only(plan, initial.layout, head)
    log_warnings([replace(notice, level="warning")])  # a script shows nothing below that level
    plan = plan.with_only_head()
    initial = freeze_body(initial, head)
    outline = outline_round(plan, spec.num_sites, initial.layout)
    return replace(spec, plan=plan, outline=outline, recorded_notices=(*spec.recorded_notices, notice)), initial


def report_noise(spec: RunSpec, tasks: Mapping[str, Task], layout: Layout) -> RunSpec:
    """Warn if sites with a budget could not run the plan. A simulation spends none, and shows what the model learns."""
    if not has_noise_limit(spec.plan):
        return spec
    try:
        sizes = [report_size(task, make_job(spec.plan, 1, site)) for site, task in tasks.items()]
    except Exception:  # noqa: BLE001  (the site's first job reports the error)
        return spec
    if (warning := check_noise(spec.plan, measure_model(layout), sizes)) is None:
        return spec
    log_warnings([warning])
    return replace(spec, recorded_notices=(*spec.recorded_notices, warning))
