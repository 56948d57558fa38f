"""Baselines for the heart demo: centralised, local-only and in-process federated training.

The first two are tuned as in ``foedus.simulate_gain``, and take only their seed from the plan.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from importlib import resources

import numpy as np
import torch

from ...client_sdk.adaptation.engine import train_alone
from ...client_sdk.task import LocalResult, Task
from ...client_sdk.training.conversion import load_model
from ...core import configuration
from ...models.modelfile import Model
from ...plan import Plan
from ...simulations.inprocess.executors import TaskExecutor
from ...simulations.inprocess.loop import run_rounds
from .data import HOSPITALS, Patients, pool_patients, split_patients
from .model import HeartModel
from .scaling import expected_scaling, fit_scaling
from .scores import accuracy, auc
from .task import heart_task, initial_model, task_for


@dataclass(frozen=True, slots=True, kw_only=True)
class Quality:
    """Test metrics of one model.

    Attributes:
        accuracy: The accuracy on the pooled test patients.
        auc: The ROC AUC on the pooled test patients.
        hospital_accuracy: The accuracy at each hospital.
        hospital_auc: The ROC AUC at each hospital, or NaN if its test set has only one class.
        num_patients: The total number of test patients.
    """

    accuracy: float
    auc: float
    hospital_accuracy: Mapping[str, float]
    hospital_auc: Mapping[str, float]
    num_patients: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Baselines:
    """Test metrics of the models that a run is compared with. None has an attacker or differential privacy.

    Attributes:
        pooled: Trained on the patients of all hospitals together.
        local: Trained by each hospital alone.
        without_privacy: Trained with FedAvg, or None if it was not asked for.
    """

    pooled: Quality
    local: Mapping[str, Quality]
    without_privacy: Quality | None


def train_baselines(split: int, plan: Plan, *, federated: bool) -> Baselines:
    """Train and test the baselines with a plan that has no privacy. ``federated`` includes FedAvg."""
    return Baselines(
        pooled=evaluate_model(train_centralised(split, plan), split),
        local={hospital: evaluate_model(train_local(hospital, split, plan), split) for hospital in HOSPITALS},
        without_privacy=evaluate_model(train_federated(split, plan), split) if federated else None,
    )


def heart_plan(name: str = "plan") -> Plan:
    """Load the example's "plan" or "private_plan", without an initial model."""
    with resources.as_file(resources.files(__package__).joinpath(f"{name}.toml")) as path:
        return configuration.load(Plan, path)


def train_federated(split: int, plan: Plan) -> Model:
    """Train the four hospitals with FedAvg in this process, on the given train/test split."""
    tasks = {hospital: task_for(hospital=hospital, split=split) for hospital in HOSPITALS}
    pooled = pool_patients([split_patients(hospital, split)[0] for hospital in HOSPITALS])
    scaling = expected_scaling() if plan.example_privacy else fit_scaling(pooled)
    return run_fedavg(tasks, initial_model(scaling, plan.seed), plan, plan.seed + split)


def run_fedavg(tasks: Mapping[str, Task], model: Model, plan: Plan, seed: int) -> Model:
    """Run textbook FedAvg over all sites, ignoring the plan's cohort, aggregator and server optimizer."""
    executor = _FedAvgExecutor(plan.model_copy(update={"name": "simulated", "seed": seed}), tasks, model)
    run_rounds(executor, plan.rounds)
    return executor.model


class _FedAvgExecutor(TaskExecutor):
    def aggregate(self, _number: int, results: Mapping[str, LocalResult]) -> None:
        weights = [result.num_examples for result in results.values()]
        mean_D = np.average([result.model.trainable_D for result in results.values()], axis=0, weights=weights)
        self.model = replace(self.model, trainable_D=mean_D.astype(np.float32))


def train_centralised(split: int, plan: Plan | None = None) -> Model:
    """Train on the pooled training patients of all hospitals."""
    groups = [split_patients(hospital, split)[0] for hospital in HOSPITALS]
    return _train(pool_patients(groups), split, plan or heart_plan())


def train_local(hospital: str, split: int, plan: Plan | None = None) -> Model:
    """Train on one hospital's patients only, standardised by its own statistics."""
    return _train(split_patients(hospital, split)[0], split, plan or heart_plan())


def evaluate_model(model: Model, split: int) -> Quality:
    """Evaluate a heart model on every hospital's test patients. Raises ``LayoutMismatch`` for other models."""
    tests = {hospital: split_patients(hospital, split)[1] for hospital in HOSPITALS}
    pooled = pool_patients(list(tests.values()))
    model.layout.require(heart_task(pooled, pooled).layout(), "the heart task")
    module = HeartModel()
    load_model(module, model)
    module.eval()
    with torch.no_grad():
        logits = {name: module(torch.from_numpy(test.features_NF)).numpy() for name, test in tests.items()}
    logits_N = np.concatenate(list(logits.values()))
    return Quality(
        accuracy=accuracy(logits_N, pooled.disease_N),
        auc=auc(logits_N, pooled.disease_N),
        hospital_accuracy={name: accuracy(logits[name], tests[name].disease_N) for name in HOSPITALS},
        hospital_auc={name: auc(logits[name], tests[name].disease_N) for name in HOSPITALS},
        num_patients=len(pooled),
    )


def _train(patients: Patients, split: int, plan: Plan) -> Model:
    task = heart_task(patients, patients, fit_scaling(patients))
    return train_alone(task, task.initial(plan.seed), seed=plan.seed + split)
