"""Audit a plan with automatic DP-SGD settings, as the server resolves it for a small network."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from itertools import product

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

from ...algorithms.registry import algorithm_for
from ...algorithms.tuning.run_structure import select_debiasing, with_structure
from ...client_sdk.dpsgd.tuning.step import RoundTuning
from ...client_sdk.losses import ClassificationLoss
from ...client_sdk.task import DpSgdParameters, TrainingJob
from ...client_sdk.tasks.torch_task import TorchTask
from ...models.layout import Layout, Role, TensorSpec
from ...plan import Plan
from ...planning.resolver import resolve
from . import labels
from .canaries import audit_canaries, make_plan_terms
from .finding import AuditFinding

NUM_FEATURES = 8
INPUT_SCALES = (1.0, 1e4)
SERVER_SETTINGS = (1e-3, 1.0, 1e3)  # the guarantee must hold for any clip norms and centres
MAX_RELATIVE_NORM = 1.001  # allows for rounding


def audit_automatic(stated: Plan, num_examples: int) -> list[AuditFinding]:
    """Run the canaries with the automatic clipping, and measure how far one record moves the sums that get noise.

    The canaries' model has no head and measures nothing, so only the last finding covers those parts.
    """
    tasks = [_build_task(scale) for scale in INPUT_SCALES]
    plan = resolve(stated, layout=tasks[0].layout()).plan
    norms = [norm for task in tasks for norm in _measure_norms(plan, task)]
    sensitivity = AuditFinding(
        attack=labels.EXTREME_RECORD,
        protection=labels.AUTOMATIC_CLIPPING,
        measure=labels.RELATIVE_NORM,
        measured=max(norms),
        limit=MAX_RELATIVE_NORM,
    )
    return [*audit_canaries(make_plan_terms(plan, num_examples), partial(_tune_canaries, plan)), sensitivity]


def _build_task(scale: float) -> TorchTask:
    """Return a classifier with a single record."""
    features_1F = scale * torch.linspace(-1, 2, NUM_FEATURES)[None]
    return TorchTask(
        name="audit",
        model=lambda: nn.Sequential(nn.Linear(NUM_FEATURES, 16), nn.ReLU(), nn.Linear(16, 3)),
        loss=ClassificationLoss(),
        train_data=lambda: TensorDataset(features_1F, torch.tensor([0])),
    )


def _measure_norms(plan: Plan, task: TorchTask) -> Iterator[float]:
    """Yield the norms of the record's gradient and statistics, relative to the sensitivity that their noise assumes."""
    model = task.initial(0)
    structure = task.private_terms(_make_job(plan, model.layout, 1.0)).observed_structure
    plans = [with_structure(plan, one) for one in {structure, select_debiasing(plan, structure)}]
    for variant, round, setting in product(plans, (1, 2), SERVER_SETTINGS):
        job = replace(_make_job(variant, model.layout, setting), round=round)
        gradient = task.sum_clipped_gradients(model, job)
        for one in filter(None, (gradient, gradient.statistics)):
            yield float(np.linalg.norm(one.sum_D)) / one.clip_norm


def _tune_canaries(plan: Plan, terms: DpSgdParameters) -> RoundTuning:
    layout = Layout((TensorSpec("weight", (terms.num_examples, 1), "float32", Role.TRAINABLE),))
    return RoundTuning(terms, layout, _make_job(plan, layout, 1.0))


def _make_job(plan: Plan, layout: Layout, setting: float) -> TrainingJob:
    """Return the first job that trains, in which every value that the server chooses equals ``setting``."""
    algorithm = algorithm_for(plan.algorithm)
    downloads = algorithm.downloads(layout) if algorithm else ()
    return TrainingJob(
        run="audit",
        round=2,
        site="audit",
        training=plan.training,
        seed=0,
        privacy=plan.example_privacy,
        rounds=plan.rounds,
        algorithm=plan.algorithm,
        broadcast={one.name: np.full(one.size, setting, np.float32) for one in downloads},
    )
