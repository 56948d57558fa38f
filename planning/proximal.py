"""FedProx with automatic DP-SGD settings. See docs/design/private-tuning.md."""

from __future__ import annotations

from collections.abc import Iterator
from typing import cast

from ..algorithms.fedprox import FedProx
from ..algorithms.registry import algorithm_for
from ..core.conflict import Conflict
from ..core.notice import Notice
from ..core.site_names import format_sites
from ..plan import FEWEST_STEPS_OF_FEDPROX, Plan
from ..protos.features import needs_short_rounds
from ..protos.levels import LEVELS, Choices, Parties

MAX_RELATIVE_MU = 1.0  # beyond it, the proximal term allows less than the distance that was chosen for a round
MAX_EARLIER_MU = 0.01  # with the unscaled term of release 0.4.0, ten times as much ruins the quickstart's model


def fit_proximal_term(plan: Plan, choices: Choices) -> Plan:
    """Give both spellings of FedProx one form. A stored plan has its own algorithm, and so keeps its term."""
    privacy = plan.example_privacy
    if privacy is None or not plan.is_tuned or plan.shares_noise:
        return plan
    if not choices.scales_proximal_term and 0 < plan.training.proximal_mu <= MAX_EARLIER_MU:
        return plan
    names_fedprox = plan.algorithm is not None and plan.algorithm.name == FedProx.name
    if names_fedprox and not plan.training.proximal_mu:
        fedprox = cast("FedProx", algorithm_for(plan.algorithm))
        training = plan.training.model_copy(update={"proximal_mu": fedprox.mu})
        plan = plan.model_copy(update={"algorithm": None, "training": training})
    if plan.algorithm is None and plan.training.proximal_mu and privacy.tunes("learning_rate"):
        return plan.model_copy(update={"privacy": privacy.with_tuned("proximal_scale")})
    return plan


def limit_proximal_term(plan: Plan) -> tuple[Plan, list[Notice]]:
    """Lower a relative μ that would undo training. Release 0.4.0 accepted any μ, so the plan must still run."""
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
    if not plan.training.proximal_mu or _has_earlier_term(plan):
        return 1
    if not needs_short_rounds(plan):  # a submitter of release 0.4.0 may have signed the steps
        return 1
    return FEWEST_STEPS_OF_FEDPROX


def list_proximal_conflicts(plan: Plan, parties: Parties) -> Iterator[Conflict]:
    """Refuse a scaled term if a party would apply it unscaled."""
    privacy = plan.example_privacy
    if privacy is None or not privacy.tunes("proximal_scale"):
        return
    unable = [name for name, level in parties.levels.items() if not LEVELS[level].scales_proximal_term]
    if unable:
        text = f"the foedus at {format_sites(sorted(unable))} cannot scale FedProx to automatic learning rates"
        yield Conflict("tuning/proximal-release", text, "upgrade foedus there, or train without FedProx")


def check_proximal_term(plan: Plan) -> Iterator[Notice]:
    """Warn if the proximal term of a tuned plan has no effect, or may undo training."""
    privacy = plan.example_privacy
    training = plan.training
    if privacy is None or not training.proximal_mu:
        return
    if _has_earlier_term(plan):
        text = "This plan does not scale FedProx to the automatic learning rates, so its term can undo training."
        yield Notice("proximal_term", f"{text} Submit it without [algorithm], with a current foedus at all parties.")
    elif training.steps == 1 and not privacy.tunes("steps"):
        yield Notice("proximal_term", "FedProx has no effect on a round of one step. Remove training.steps.")
    elif training.epochs == 1 and privacy.tunes("batch_size"):
        text = "FedProx has no effect at a site whose records fit in one automatic batch. Remove training.epochs."
        yield Notice("proximal_term", text)
    elif not privacy.tunes("learning_rate") and training.learning_rate * training.proximal_mu >= 1:
        text = "FedProx undoes or overshoots each step. Remove training.learning_rate, or keep μ far below its inverse."
        yield Notice("proximal_term", text)


def _has_earlier_term(plan: Plan) -> bool:
    """Return whether the head's learning rate scales the term of every tensor, as it did up to release 0.4.0."""
    privacy = plan.example_privacy
    return privacy is not None and privacy.tunes("learning_rate") and not privacy.tunes("proximal_scale")
