"""``foedus task check``: try a task with a plan on its real data. Nothing is sent, stored or charged."""

from __future__ import annotations

import logging
import math
import statistics
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from ....algorithms.private_training.selection import select_private_training
from ....algorithms.scaling.budget import hides_columns
from ....algorithms.scaling.measuring_round import HISTOGRAMS, choose_scale
from ....algorithms.tuning.run_structure import with_structure
from ....core.class_names import get_run_labels, use_labels
from ....core.parameters import use_parameters
from ....errors import ConfigError, FoedusError
from ....models.head_only import freeze_body, use_form
from ....models.layout import Layout, has_statistics
from ....models.modelfile import Model
from ....models.site_state import SiteState
from ....plan import DEFAULT_MIN_SITES, Plan
from ....planning.check.duration import describe_run_cost
from ....planning.layers import describe_head_only
from ....planning.noise_limit import check_noise, compare_noise, measure_model
from ....planning.outline import count_sites_needed, outline_round
from ...findings import Finding, fail_check
from ...task import DpSgdParameters, Task, TrainingJob, job_seed
from ...tasks.duration import estimate_seconds
from ...tasks.local_trial.result import describe_progress
from ...tasks.person import find_refusal
from ...tasks.placement import find_torch_task
from ...tasks.survey import survey_task
from ...trainer.call import NO_CONTROL, Control
from ...trainer.evaluation import evaluate_task
from ...trainer.local_trial import choose_head, try_plan
from ...trainer.validation import validate_result
from ...training.algorithm.runner import dp_sgd_parameters, train_model
from ...training.algorithm.shared_noise import compute_clipped_sum
from .example_trial import FindFaults
from .preview import resolve_plan

if TYPE_CHECKING:
    from ...tasks.torch_task import TorchTask


@dataclass(slots=True)
class TaskReport:
    """The results of ``check_task``.

    Attributes:
        findings: One for each check that could run.
        dp_sgd: The parameters of one round on this data, if the plan has DP-SGD and the task supports it.
        tracebacks: Those of the errors in the task's own code, by the name of the finding.
        stage: The check that is under way.
    """

    findings: list[Finding] = field(default_factory=list)
    dp_sgd: DpSgdParameters | None = None
    tracebacks: dict[str, str] = field(default_factory=dict)
    stage: str = "loading the task and its model"

    @property
    def ok(self) -> bool:
        """Whether every check passed."""
        return all(finding.ok for finding in self.findings)

    def to_json(self) -> dict[str, Any]:
        """Return the report for ``--json``."""
        keys = ("num_examples", "batch_size", "steps", "noise_multiplier", "unit")
        checks = [
            {"name": f.name, "ok": f.ok, "detail": f.detail, "hint": f.hint, "traceback": self.tracebacks.get(f.name)}
            for f in self.findings
        ]
        dp_sgd = {key: getattr(self.dp_sgd, key) for key in keys} if self.dp_sgd else None
        return {"ok": self.ok, "checks": checks, "dp_sgd": dp_sgd}

    def add(self, name: str, detail: str, hint: str = "", *, ok: bool = True) -> None:
        """Append a finding."""
        self.findings.append(Finding(name, ok, detail, hint))

    @contextmanager
    def attempt(self, name: str) -> Iterator[None]:
        """Turn an error in the block into a failed finding, and the warnings that it logs into passed ones."""
        logger, warnings = logging.getLogger(__name__.rpartition(".agent")[0]), _Warnings()
        logger.addHandler(warnings)
        self.stage = f"checking: {name}"
        cause: BaseException | None = None
        try:
            yield
        except FoedusError as error:
            self.findings.append(replace(fail_check(name, error), detail=f"{error.code}: {error}"))
            cause = error.__cause__
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            self.add(name, f"{type(error).__name__}: {error}", "fix the task's code or data", ok=False)
            cause = error
        finally:
            logger.removeHandler(warnings)
        if cause is not None:
            self.tracebacks[name] = "".join(traceback.format_exception(cause))
        for reason, hint in warnings.hints.items():
            self.add(name, f"warning: {reason}", hint)


def check_task(
    task: Task, stated: Plan, initial: Model, *, num_sites: int, seconds: float, report: TaskReport | None = None
) -> TaskReport:
    """Run the checks that a site makes before a round, try single examples, train for a step and evaluate.

    Args:
        task: The task.
        stated: The plan as the operator would submit it.
        initial: The model to start from.
        num_sites: The number of sites to which the plan is fitted, or 0 if it is not known.
        seconds: The time for trying single examples of each dataset.
        report: The report to fill, whose stage another thread can follow.

    Raises:
        ConfigError: the plan is invalid.
    """
    spec, report = resolve_plan(stated, num_sites, initial.layout), report or TaskReport()
    report.stage = "checking: layers"
    plan = spec.plan
    if plan.task != task.name:
        report.add("plan", f"is for task {plan.task!r}, not {task.name!r}", "correct the plan's task", ok=False)
    else:
        report.add("plan", f"{plan.rounds} rounds, {'with' if plan.example_privacy else 'without'} DP-SGD")
    for notice in spec.notices:
        if notice.level == "warning":
            report.add("plan", f"warning: {notice.text}")
    job = TrainingJob(
        state=SiteState(),
        run="check",
        round=1,
        site="check",
        training=plan.training,
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        seed=job_seed(0, 1, "check"),
        algorithm=plan.algorithm,
    )
    num_sites = num_sites or plan.cohort.count or 0
    if head := choose_head(task, plan, job, num_sites or DEFAULT_MIN_SITES):
        report.add("layers", f"among sites of this size: {describe_head_only(plan, initial.layout, head).text}")
        plan = plan.with_only_head()
        initial = freeze_body(initial, head)
        job = replace(job, training=plan.training, privacy=plan.example_privacy, rounds=plan.rounds)
        job = replace(job, algorithm=plan.algorithm)
    with use_form(initial.layout):
        _check_run(report, task, plan, initial, job, num_sites, seconds)
        if report.ok and plan.trains:
            _estimate_cost(report, task, plan, initial.layout, job, num_sites)
            _try_plan(report, task, plan, initial, num_sites or DEFAULT_MIN_SITES)
    return report


def _try_plan(report: TaskReport, task: Task, plan: Plan, initial: Model, num_sites: int) -> None:
    control = Control(report=lambda progress: setattr(report, "stage", describe_progress(progress)))
    if (result := try_plan(task, plan, num_sites, initial, control)).text:
        report.add("local trial", result.text, ok=not result.objects)


def _estimate_cost(report: TaskReport, task: Task, plan: Plan, layout: Layout, job: TrainingJob, sites: int) -> None:
    try:
        outline = outline_round(plan, sites or max(DEFAULT_MIN_SITES, count_sites_needed(plan)), layout)
    except ConfigError:  # it needs the number of sites
        return
    with report.attempt("cost"):
        report.add("cost", describe_run_cost(outline, estimate_seconds(task, job)))


def _check_run(
    report: TaskReport, task: Task, plan: Plan, initial: Model, job: TrainingJob, num_sites: int, seconds: float
) -> None:
    if job.privacy is not None:
        with report.attempt("DP-SGD"):
            report.dp_sgd = dp_sgd_parameters(task, job)
        if terms := report.dp_sgd:
            plan = with_structure(plan, getattr(terms, "observed_structure", ""))
            job = replace(job, algorithm=plan.algorithm)
            units = (
                f"{terms.batch_size:,} of {terms.num_examples:,} {'people' if terms.unit == 'person' else 'examples'}"
            )
            steps = f"{terms.steps} step{'s' * (terms.steps != 1)}"
            detail = f"{steps} per round with {units}, noise multiplier {terms.noise_multiplier:.3g}"
            report.add("DP-SGD", f"{detail}. {select_private_training(plan).describe()}")
            report.findings.append(_check_noise(plan, terms, initial.layout, num_sites))
            if getattr(terms, "histograms", None) and initial.layout.needs_scale:
                report.findings.append(_check_columns(terms, initial.layout.num_columns))
    with report.attempt("records"), use_parameters(plan.training.parameters), use_labels(initial.layout.labels):
        _check_records(report, task, plan)
    if (torch_task := find_torch_task(task)) is not None:
        with report.attempt("examples"), use_parameters(plan.training.parameters):
            _check_examples(report, torch_task, initial, plan, seconds)
            _check_augmentation(report, torch_task, job)
    if job.privacy is None or report.dp_sgd is not None:
        with use_labels(initial.layout.labels):
            for fault in (
                FindFaults.for_plan(plan, has_statistics=has_statistics(initial.layout, initial.buffers_B))
                .perform(task, NO_CONTROL)
                .values()
            ):
                report.add("approval", fault, ok=False)
        with report.attempt("training"):
            report.findings.append(_check_training(task, plan, initial, job))
    if plan.evaluation.every:
        with report.attempt("evaluation"):
            measured = evaluate_task(
                task,
                initial,
                plan.evaluation,
                plan.rounds,
                parameters=plan.training.parameters,
                algorithm=plan.algorithm,
                state=job.state,
                dp_sgd=job.privacy is not None,
            )
            metrics = ", ".join(f"{name} {value:.4g}" for name, value in measured.metrics.items())
            report.add("evaluation", f"of the initial model: {metrics}" if metrics else "warning: no held-out examples")


def _check_records(report: TaskReport, task: Task, plan: Plan) -> None:
    torch_task = find_torch_task(task)
    is_private = plan.example_privacy is not None or plan.evaluation.privacy is not None
    if torch_task is not None:
        for name, data in (("training", torch_task.train_data()), ("held-out", torch_task.test_data())):
            if data is not None:
                counts = _count_records(torch_task, data, is_private=is_private)
                report.add(f"{name} records", counts)
    notes = survey_task(task, is_private=is_private).describe(task.name, get_run_labels())
    for fact in notes.facts:
        report.add("records", fact)
    if is_private and (refusal := find_refusal(task)):
        report.add("person", f"warning: {refusal}")
    for question in notes.questions:
        report.add("records", f"question: {question}")


def _count_records(task: TorchTask, data: Any, *, is_private: bool) -> str:
    """Say how many examples a data function has returned, and what foedus does with them."""
    from ...tasks.torch_data import TaskData

    examples = TaskData(task).list_records(data)
    if examples is None:
        return "a stream, which is used as it is returned"
    sizes = [1] * len(examples)
    units = task.find_units(examples) if is_private else None
    if units is not None:
        sizes = [len(members) for members in units.examples]
    groups = [size for size in sizes if size > 1]
    detail = f"{len(examples):,} returned, {sum(sizes):,} used, {sum(groups):,} grouped"
    if groups:
        one, several = ("record", "records") if not task.person else ("person", "people")
        detail += f" into {len(groups):,} {one if len(groups) == 1 else several}"
    with suppress(ConfigError):  # the notes have the question
        if not TaskData(task).find_table(data) and not getattr(data, "converted_classes", None):
            detail += ", 0 renumbered"
    return detail


def _check_training(task: Task, plan: Plan, initial: Model, job: TrainingJob) -> Finding:
    if plan.shares_noise:  # the noise would be added during secure aggregation
        compute_clipped_sum(task, initial, job)
    else:
        one_step = replace(job, training=job.training.model_copy(update={"steps": 1, "epochs": None}))
        result = validate_result(train_model(task, initial, one_step), [plan.evaluation.metric])
        if not result.num_examples:
            return Finding("training", False, "there is nothing to train on", "check the task's data")
        if initial.layout.needs_scale and not plan.is_tuned:  # the loss has not run yet
            scaled = initial.with_scale(choose_scale(initial.scale, result.extras[HISTOGRAMS])[0])
            train_model(task, scaled, replace(one_step, round=2))
            return Finding("training", True, "round 1, which measures the columns, and one step")
    detail = "one step" if select_private_training(plan).trains(1) else "round 1, which estimates statistics"
    return Finding("training", True, detail)


def _check_columns(terms: DpSgdParameters, num_columns: int) -> Finding:
    if terms.histograms is not None and hides_columns(terms.histograms, terms.num_examples, num_columns):
        detail = f"warning: among sites of this size, the noise may hide the scale of the {num_columns} columns"
        return Finding("columns", True, detail, "use fewer columns, raise ε, or fit the layer to public data")
    return Finding("columns", True, f"round 1 measures the scale of {num_columns}")


def _check_noise(plan: Plan, terms: DpSgdParameters, layout: Layout, num_sites: int) -> Finding:
    """Compare the run with the noise limit. It only warns, because the other sites may be larger than this one."""
    dimension, sizes = measure_model(layout), [terms.num_examples] * (num_sites or DEFAULT_MIN_SITES)
    among = f"among {len(sizes)} sites of this size"
    if warning := check_noise(plan, dimension, sizes):
        return Finding("noise", True, f"warning: {among}: {warning.text}")
    return Finding("noise", True, f"{compare_noise(plan, dimension, sizes):.0%} of the limit, {among}")


def _check_examples(report: TaskReport, task: TorchTask, initial: Model, plan: Plan, seconds: float) -> None:
    from ...trainer.example_scan import check_examples, scan_held_out_set, scan_training_set
    from ...training.conversion import load_model  # these import torch, which other tasks do not need

    if plan.example_privacy is None or task.train_function is not None:
        report.findings += check_examples("", task, seconds, run_model=True)
        return
    load_model(module := task.fresh(), initial)
    training = scan_training_set(task, module, seconds)
    with use_labels(initial.layout.labels):
        held_out = scan_held_out_set(task, module if plan.evaluation.every else None, seconds)
    if training is not None:
        report.findings.append(training.report("training examples"))
    if held_out is not None:
        report.findings.append(held_out.report("held-out examples"))
    if training is not None and training.norms:
        report.findings.append(_check_gradients(list(training.norms.values())))


def _check_augmentation(report: TaskReport, task: TorchTask, job: TrainingJob) -> None:
    """Say how often the frozen layers run if random augmentation keeps DP-SGD from caching them."""
    from ...trainer.example_scan import is_cache_defeated

    terms = report.dp_sgd
    if terms is None or not task.encoder_cache_bytes or not is_cache_defeated(task, job):
        return
    num_steps = terms.steps * select_private_training(job).num_training_rounds
    num_passes = round(num_steps * terms.sampling_probability)
    if num_passes > 1:
        detail = f"warning: the examples are random, so the frozen layers run about {num_passes:,} times on each"
        report.add("augmentation", detail, "without random transforms, they run only once on each")


def _check_gradients(norms: list[float]) -> Finding:
    usable = [norm for norm in norms if 0 < norm < math.inf]
    num_invalid = sum(not math.isfinite(norm) for norm in norms)
    num_zero = len(norms) - len(usable) - num_invalid
    detail = f"{num_zero:,} of {len(norms):,} are zero, and {num_invalid:,} are not finite"
    if not usable:
        hint = "DP-SGD would train on noise alone: use a loss that has a gradient on one example, and check the labels"
        return Finding("gradients", False, detail, hint)
    return Finding("gradients", True, f"{detail}; median norm {statistics.median(usable):.3g}")


class _Warnings(logging.Handler):
    """Collects the distinct reasons of logged warnings, each with its hint."""

    def __init__(self) -> None:
        super().__init__(logging.WARNING)
        self.hints: dict[str, str] = {}

    def emit(self, record: logging.LogRecord) -> None:
        fields = getattr(record, "fields", {})
        if record.levelno == logging.WARNING and record.msg != "dp_sgd_example_skipped":  # the scan counts those
            self.hints[fields.get("reason") or record.getMessage()] = fields.get("hint", "")
