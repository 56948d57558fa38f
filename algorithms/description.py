"""An algorithm's options and what it sends, for operators and for the site's policy."""

from __future__ import annotations

from ..core.parameters import to_json
from ..models.layout import Layout, Role, TensorSpec
from ..plan import AlgorithmPlan
from .interface import Algorithm
from .registry import BUILT_IN
from .tuning.run_structure import set_structure

_ANY_LAYOUT = Layout((TensorSpec("values", (1,), "float32", Role.TRAINABLE),))  # only sizes depend on the model


def list_needing_consent(algorithm: Algorithm) -> list[str]:
    """Return what a site must opt in to: stored records, sensitive uploads, and any of a third-party algorithm."""
    uploads = [extra for extra in algorithm.uploads(_ANY_LAYOUT) if extra.sensitive or algorithm.name not in BUILT_IN]
    stored = ["keeps copies of its records, even of deleted ones"] if algorithm.stores_examples else []
    return [*(f"also sends {extra.description}" for extra in uploads), *stored]


def has_only_noised_uploads(algorithm: Algorithm) -> bool:
    """Return whether every extra vector that a site sends is differentially private."""
    return all(extra.noised for extra in algorithm.uploads(_ANY_LAYOUT))


def describe_algorithm(plan: AlgorithmPlan) -> str:
    """Return the name and the options, such as "fedprox (mu = 0.01)". The encoded structure is internal."""
    shown = set_structure(plan, "") or plan
    options = ", ".join(f"{key} = {to_json(value)}" for key, value in shown.options.items())
    return f"{plan.name} ({options})" if options else plan.name


def describe_effects(algorithm: Algorithm) -> list[str]:
    """Return a sentence for each thing that sites do beyond sending an update."""
    sentences = []
    if uploads := algorithm.uploads(_ANY_LAYOUT):
        sentences.append(f"With its update, each site sends {'; '.join(extra.description for extra in uploads)}.")
    if list_needing_consent(algorithm):
        sentences.append(f'Each site must add "{algorithm.name}" to algorithms in its policy.toml.')
    if algorithm.keeps_state:
        stored = ", including copies of their records" if algorithm.stores_examples else ""
        sentences.append(f"Sites keep state between rounds{stored}.")
    return sentences
