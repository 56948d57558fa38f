"""FedProx with automatic DP-SGD settings. See docs/design/private-tuning.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from ..algorithms.fedprox import FedProx
from ..algorithms.registry import algorithm_for
from ..core.notice import Notice
from ..plan import FEWEST_STEPS_OF_FEDPROX, Plan

MAX_RELATIVE_MU = 1.0  # beyond it, the proximal term allows less than the distance that was chosen for a round


def fit_proximal_term(plan: Plan) -> Plan:
    """Give both spellings of FedProx one form, and make μ relative to an automatic learning rate."""
    privacy = plan.example_privacy
    if privacy is None or not plan.is_tuned or plan.shares_noise:
        return plan
    names_fedprox = plan.algorithm is not None and plan.algorithm.name == FedProx.name
    if names_fedprox and not plan.training.proximal_mu:
        fedprox = cast("FedProx", algorithm_for(plan.algorithm))
        training = plan.training.model_copy(update={"proximal_mu": fedprox.mu})
        plan = plan.model_copy(update={"algorithm": None, "training": training})
    if plan.training.proximal_mu and privacy.tunes("learning_rate"):
        return plan.model_copy(update={"privacy": privacy.with_tuned("proximal_scale")})
    return plan


def limit_proximal_term(plan: Plan) -> tuple[Plan, list[Notice]]:
    """Lower a relative μ that would undo training."""
    privacy = plan.example_privacy
    mu = plan.training.proximal_mu
    if privacy is None or not privacy.tunes("proximal_scale") or mu <= MAX_RELATIVE_MU:
        return plan, []
    training = plan.training.model_copy(update={"proximal_mu": MAX_RELATIVE_MU})
    text = f"FedProx with μ = {mu:g} would undo training, so the run uses μ = {MAX_RELATIVE_MU:g}."
    notice = Notice("proximal_term", f"{text} Choose a lower value, such as 0.1.")
    return plan.model_copy(update={"training": training}), [notice]


def count_fewest_steps(plan: Plan) -> int:
    """Return the steps per round that the proximal term needs, or 1 without one."""
    return FEWEST_STEPS_OF_FEDPROX if plan.training.proximal_mu else 1


def check_proximal_term(plan: Plan) -> Iterator[Notice]:
    """Warn if the proximal term of a tuned plan has no effect, or may undo training."""
    privacy = plan.example_privacy
    training = plan.training
    if privacy is None or not training.proximal_mu:
        return
    if training.steps == 1 and not privacy.tunes("steps"):
        yield Notice("proximal_term", "FedProx has no effect on a round of one step. Remove training.steps.")
    elif training.epochs == 1 and privacy.tunes("batch_size"):
        text = "FedProx has no effect at a site whose records fit in one automatic batch. Remove training.epochs."
        yield Notice("proximal_term", text)
    elif not privacy.tunes("learning_rate") and training.learning_rate * training.proximal_mu >= 1:
        text = "FedProx undoes or overshoots each step. Remove training.learning_rate, or keep μ far below its inverse."
        yield Notice("proximal_term", text)
