"""The Fed-Heart-Disease setup of FLamby (Ogier du Terrail et al. 2022), standardised per hospital."""

from __future__ import annotations

from dataclasses import replace

from torch import nn

from ...client_sdk.tasks.torch_task import TorchTask
from .data import HOSPITALS, NUM_FEATURES, Patients, flamby_split
from .scaling import Scaling, fit_scaling
from .task import heart_task


def hospitals() -> dict[str, TorchTask]:
    """Return the task of each hospital by name."""
    tasks = {}
    for hospital in HOSPITALS:
        training, test = flamby_split(hospital)
        scaling = fit_scaling(training)
        tasks[hospital] = replace(
            heart_task(_standardise(training, scaling), _standardise(test, scaling)), model=_make_model
        )
    return tasks


def _standardise(patients: Patients, scaling: Scaling) -> Patients:
    return replace(patients, features_NF=(patients.features_NF - scaling.mean_F) / scaling.deviation_F)


def _make_model() -> nn.Module:
    return nn.Sequential(nn.Linear(NUM_FEATURES, 1), nn.Flatten(0))
