"""A Byzantine fifth site that knows the training data of all four hospitals. In ``site.toml``::

[tasks.heart]
entry = "foedus.examples.heart.attacker:task_for"
parameters = { attack = "ipm" }
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from ...core.name_lookup import nearest
from ...errors import ConfigError
from ...simulations.attacks import Informed, Malicious, label_flip
from ...simulations.attacks import attack as make_attack
from ...simulations.attacks.ipm import sign_flip
from ...simulations.attacks.knowledge import Attack, Knowledge, Reals
from ...simulations.attacks.registry import FORMULAS
from ...simulations.attacks.simple import CLAIMED_EXAMPLES
from .data import HOSPITALS, Patients, pool_patients, split_patients
from .logistic import task_for as logistic_task_for
from .task import heart_task

ATTACKS = (*FORMULAS, "informed", "label-flip", "weight-inflation")

# Strong enough to reverse the mean of five updates. The published values assume many attackers.
STRENGTH: Mapping[str, Mapping[str, Any]] = {"ipm": {"epsilon": 10.0}, "alie": {"z": 1.5}}


def task_for(*, attack: str, split: int = 0) -> Malicious:
    """Create the malicious heart task for an attack in ``ATTACKS``.

    The attacker holds all training data of the given ``split``, so it can estimate each hospital's update. "label-flip"
    and "scaled-backdoor" train on flipped labels. "weight-inflation" negates the update and claims 10¹² examples.
    """
    if attack not in ATTACKS:
        raise ConfigError(f"there is no attack {attack!r}", hint=nearest(attack, ATTACKS))
    hospitals = [split_patients(hospital, split)[0] for hospital in HOSPITALS]
    pooled = pool_patients(hospitals)
    honest, poisoned = heart_task(pooled, pooled), heart_task(_flip_labels(pooled), pooled)
    match attack:
        case "informed":
            return Informed(honest)
        case "label-flip":
            return Malicious(poisoned)
        case "weight-inflation":
            return Malicious(honest, make_attack("sign-flip"), claims=CLAIMED_EXAMPLES)
        case _:
            return Malicious(
                poisoned if attack == "scaled-backdoor" else honest,
                make_attack(attack, **STRENGTH.get(attack, {})),
                colluders=[heart_task(patients, patients) for patients in hospitals],
            )


def flipping(*, hospital: str, part: int, split: int = 0, scale: float = 10.0) -> Malicious:
    """Create a ``logistic`` task that sends its honest update multiplied by ``-scale``."""

    def flip_and_scale(known: Knowledge) -> Reals:
        return scale * sign_flip(known)

    return Malicious(logistic_task_for(hospital=hospital, part=part, split=split), Attack(flip_and_scale))


def _flip_labels(patients: Patients) -> Patients:
    return Patients(patients.features_NF, label_flip(patients.disease_N, 2).astype(np.float32))
