"""The model structure on which the parties to a run with automatic DP-SGD settings agree.

Sites report what they observe, and the server settles it before round 1. It travels as an option of the algorithm, so
the digests of assignments cover it. It is no part of the plan that is signed and approved.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from ...models.layout import Layout
from ...models.structure import DEBIASED, UNCLEAR
from ...plan import AlgorithmPlan, Plan

_ALGORITHM, _OPTION = "auto-tune", "structure"


def get_structure(algorithm: AlgorithmPlan | None) -> str:
    """Return the run's encoded structure, or "" if it has none."""
    if algorithm is None or algorithm.name != _ALGORITHM:
        return ""
    return str(algorithm.options.get(_OPTION, ""))


def states_structure(algorithm: AlgorithmPlan | None) -> bool:
    """Return whether the algorithm has the option, even an empty one."""
    return algorithm is not None and algorithm.name == _ALGORITHM and _OPTION in algorithm.options


def set_structure(algorithm: AlgorithmPlan | None, structure: str) -> AlgorithmPlan | None:
    """Return the algorithm with this structure, or without any for "". Other algorithms stay as they are."""
    if algorithm is None or algorithm.name != _ALGORITHM:
        return algorithm
    table = algorithm.model_dump(exclude={_OPTION})
    if structure:
        table[_OPTION] = structure
    return AlgorithmPlan.model_validate(table)


def with_structure(plan: Plan, structure: str) -> Plan:
    """Apply ``set_structure`` to a plan."""
    if structure == get_structure(plan.algorithm):
        return plan
    return plan.model_copy(update={"algorithm": set_structure(plan.algorithm, structure)})


def bind_structure(layout: Layout, algorithm: AlgorithmPlan | None) -> Layout:
    """Return the layout for which ``find_structure`` gives the run's structure."""
    return layout.with_structure(get_structure(algorithm))


def choose_structure(reports: Sequence[str]) -> str:
    """Return the structure that most sites report, or else ``UNCLEAR``. Return "" if all reports are empty."""
    if not any(reports):
        return ""
    structure, count = Counter(filter(None, reports)).most_common(1)[0]
    return structure if 2 * count > len(reports) else UNCLEAR


def select_debiasing(plan: Plan, structure: str) -> str:
    """Add the suffix for debiased clipping to a structure, unless the plan states a clip norm or a learning rate."""
    return structure + DEBIASED if structure and tunes_steps(plan) else structure


def tunes_steps(plan: Plan) -> bool:
    """Return whether foedus chooses both the clip norm and the learning rate."""
    privacy = plan.example_privacy
    return privacy is not None and privacy.tunes("clip_norm") and privacy.tunes("learning_rate")
