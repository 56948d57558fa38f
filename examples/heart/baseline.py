"""What the federation's model is compared with: all patients in one place, each hospital alone, and no privacy.

All use the federation's own trainer, plan and number of passes over the patients.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from importlib import resources

import numpy as np
import torch

from ...client_sdk.task import Task, TrainingJob, job_seed, train_model
from ...client_sdk.training.conversion import load_model
from ...core import configuration
from ...modelfile import Model
from ...plan import LocalTraining, Plan
from .data import HOSPITALS, Patients, pool_patients, split_patients
from .model import HeartModel
from .scaling import expected_scaling, fit_scaling
from .scores import accuracy, auc
from .task import heart_task, initial_model, task_for


@dataclass(frozen=True, slots=True, kw_only=True)
class Quality:
    """One model measured on the test patients of every hospital.

    Attributes:
        accuracy: on all hospitals' test patients together.
        auc: on all of them ranked together.
        hospital_accuracy: on each hospital's own test patients.
        hospital_auc: the same; NaN where all test patients are ill, or none.
        num_patients: how many test patients there are.
    """

    accuracy: float
    auc: float
    hospital_accuracy: Mapping[str, float]
    hospital_auc: Mapping[str, float]
    num_patients: int


def heart_plan(name: str = "plan") -> Plan:
    """The plan of this example, or its "private_plan", without its initial model."""
    with resources.as_file(resources.files(__package__).joinpath(f"{name}.toml")) as path:
        return configuration.load(Plan, path)


def train_federated(split: int, plan: Plan) -> Model:
    """What the four hospitals' own tasks make of a model in this process."""
    tasks = {hospital: task_for(hospital=hospital, split=split) for hospital in HOSPITALS}
    everyone = pool_patients([split_patients(hospital, split)[0] for hospital in HOSPITALS])
    scaling = expected_scaling() if plan.example_privacy else fit_scaling(everyone)
    return run_fedavg(tasks, initial_model(scaling, plan.seed), plan, plan.seed + split)


def run_fedavg(tasks: Mapping[str, Task], model: Model, plan: Plan, seed: int) -> Model:
    """Federated averaging in its plainest form, over sites by their names."""
    for number in range(1, plan.rounds + 1):
        results = []
        for site, task in tasks.items():
            job = TrainingJob(
                run="simulated",
                round=number,
                site=site,
                training=plan.training,
                seed=job_seed(seed, number, site),
                privacy=plan.example_privacy,
                rounds=plan.rounds,
            )
            results.append(train_model(task, model, job))
        weights = [result.num_examples for result in results]
        trainable = np.average([result.model.trainable_D for result in results], axis=0, weights=weights)
        model = replace(model, trainable_D=trainable.astype(np.float32))
    return model


def train_centralised(split: int, plan: Plan | None = None) -> Model:
    """A model trained on the training patients of all hospitals in one place."""
    groups = [split_patients(hospital, split)[0] for hospital in HOSPITALS]
    return _trained(pool_patients(groups), "centralised", split, plan or heart_plan())


def train_local(hospital: str, split: int, plan: Plan | None = None) -> Model:
    """A model trained on one hospital's training patients only, scaled by their statistics alone."""
    return _trained(split_patients(hospital, split)[0], hospital, split, plan or heart_plan())


def evaluate_model(model: Model, split: int) -> Quality:
    """Measure a model of the heart task, from whichever source, on every hospital's test patients.

    Raises:
        LayoutMismatch: it is not a model of the heart task.
    """
    tests = {hospital: split_patients(hospital, split)[1] for hospital in HOSPITALS}
    everyone = pool_patients(list(tests.values()))
    model.layout.require(heart_task(everyone, everyone).layout(), "the heart task")
    module = HeartModel()
    load_model(module, model)
    module.eval()
    with torch.no_grad():
        logits = {name: module(torch.from_numpy(test.features_NF)).numpy() for name, test in tests.items()}
    logits_N = np.concatenate(list(logits.values()))
    return Quality(
        accuracy=accuracy(logits_N, everyone.disease_N),
        auc=auc(logits_N, everyone.disease_N),
        hospital_accuracy={name: accuracy(logits[name], tests[name].disease_N) for name in HOSPITALS},
        hospital_auc={name: auc(logits[name], tests[name].disease_N) for name in HOSPITALS},
        num_patients=len(everyone),
    )


def _trained(patients: Patients, name: str, split: int, plan: Plan) -> Model:
    task = heart_task(patients, patients, fit_scaling(patients))
    job = TrainingJob(
        run="baseline", round=1, site=name, training=_whole_run(plan), seed=job_seed(plan.seed + split, 1, name)
    )
    return task.train(task.initial(plan.seed), job).model


def _whole_run(plan: Plan) -> LocalTraining:
    """All rounds' local training in one go."""
    training = plan.training
    length = {
        "epochs": training.epochs and training.epochs * plan.rounds,
        "steps": training.steps and training.steps * plan.rounds,
    }
    return training.model_copy(update=length)
