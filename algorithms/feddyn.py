"""FedDyn (Acar et al. 2021, "Federated Learning Based on Dynamic Regularization").

Each site minimises F_k(θ) − ⟨g_k, θ⟩ + α/2 · ‖θ − w‖², whose linear term moves the site's optimum to the global one.
The paper's g_k and h are stored as s_k = −g_k / α and s = −h / α, which are sums of past updates Δ_k:

    site:    adds α (θ − w + s_k) to every gradient;  s_k ← s_k + Δ_k
    server:  s ← s + (W_S / W) Σ p_k Δ_k;             w ← w + Σ p_k Δ_k + s

W_S / W is the paper's |S| / N (see ``interface.population``). Nothing of the model's size is sent besides the update.

With few local steps, s acts like server momentum of about exp(−α L), where L is the learning rate times the steps.
No fixed α suits every plan, so by default the first round trains without the term and then sets α L = 0.3.

Shape suffixes: D trainable values.
"""

from __future__ import annotations

from contextlib import suppress

import numpy as np

from ..errors import ConfigError
from ..models.layout import Layout
from ..models.modelfile import Model
from ..plan import Plan, Positive
from .interface import (
    Algorithm,
    Contribution,
    Correction,
    Extra,
    Feature,
    ServerRound,
    SiteRound,
    Tensors,
    Vector,
    population,
)

DAMPING = 0.3  # α L
SUM = "sum"
NUM_STEPS = Extra("num_steps", 1, "the number of local steps")
ALPHA = Extra("alpha", 1, "the strength of the proximal term")


class FedDyn(Algorithm):
    """A dynamic regulariser that aligns each site's optimum with the global one.

    Attributes:
        alpha: Strength α of the regulariser. If unset, it is 0.3 / (learning rate · mean local steps), measured in the
            first round. Optimizers other than SGD need a value.
        patience: The corrections restart once a site has been absent for this many times its usual gap between rounds.
    """

    name = "feddyn"
    conflicts = {
        **population.CONFLICTS,
        Feature.PROXIMAL_TERM: "algorithm.alpha already sets it",
        Feature.SERVER_OPTIMIZER: "its server step already acts like momentum",
        Feature.SPARSE_UPLOADS: "its momentum-like server step diverges when most of an update arrives rounds later",
    }
    supports_dp_sgd = True
    keeps_state = True
    counts_steps = True

    alpha: Positive | None = None
    patience: Positive = 10.0

    def validate_plan(self, plan: Plan) -> None:
        if self.alpha is None:
            require_sgd(plan, self.name, "alpha")

    def uploads(self, _layout: Layout) -> tuple[Extra, ...]:
        return population.UPLOAD, NUM_STEPS

    def downloads(self, _layout: Layout) -> tuple[Extra, ...]:
        return population.DOWNLOAD, ALPHA

    def correct(self, site: SiteRound) -> Correction:
        sum_D = population.Member(site, self.name).state.get(SUM)
        return pull(site, self.alpha, sum_D)

    def finish(self, site: SiteRound, trained: Model) -> Contribution:
        member = population.Member(site, self.name)
        state, update_D = member.state, trained.trainable_D - site.received.trainable_D
        if member.trained:
            state = {SUM: update_D + member.carried * state.get(SUM, 0.0)}
        return Contribution(trained, {**member.put(state), **report_steps(site)})

    def update(self, state: Tensors, round: ServerRound) -> tuple[Vector, Tensors]:
        census = population.take_census(state, round, self.patience)
        sum_D = census.share * round.update_D + census.kept * state.get(SUM, 0.0)
        return round.update_D + sum_D, {**census.state, **choose_alpha(state, round, self.alpha), SUM: sum_D}

    def broadcast(self, state: Tensors) -> Tensors:
        return {name: state[name] for name in (population.KEY, ALPHA.name)}


def pull(site: SiteRound, alpha: float | None, offset_D: Vector | None) -> Correction:
    """Return α (θ − w + offset), with the server's α unless the plan sets one. There is none in the first round."""
    task = site.task if alpha is None else None
    while task is not None:  # a task may wrap another
        if callable(getattr(task, "optimizer", None)):
            raise ConfigError(
                f"the strength of the proximal term can be chosen only for SGD, but task {task.name!r} has its own "
                "optimizer",
                hint="set algorithm.alpha for FedDyn, or algorithm.step_size for FedSplit",
            )
        task = getattr(task, "task", None)
    alpha = alpha or float(site.broadcast.get(ALPHA.name, (0.0,))[0])
    shift_D = None if offset_D is None else alpha * offset_D
    return Correction(strength=alpha, anchor_D=site.received.trainable_D, shift_D=shift_D)


def report_steps(site: SiteRound) -> Tensors:
    """Return the extra for ``choose_alpha``. Each step counts in full, since a schedule may be warming up."""
    steps = float(site.num_steps)
    with suppress(ConfigError):  # the task does not return its rates
        steps = max(steps, site.learning_rates.sum() / site.training.learning_rate)  # scikit-learn steps per example
    return {NUM_STEPS.name: np.array([steps])}


def choose_alpha(state: Tensors, round: ServerRound, alpha: float | None) -> Tensors:
    """Return α as server state. It is chosen once, because the sites' states are scaled by it."""
    if ALPHA.name in state:
        return {ALPHA.name: state[ALPHA.name]}
    training, steps = round.training, max(1.0, float(round.extras[NUM_STEPS.name][0]))
    chosen = DAMPING * (1 - training.momentum) / (training.learning_rate * steps)
    return {ALPHA.name: np.array([alpha or chosen], np.float32)}


def require_sgd(plan: Plan, name: str, option: str) -> None:
    """Raise ConfigError if α cannot be derived from the plan's learning rate."""
    if Feature.ADAPTIVE_OPTIMIZER.is_used(plan):
        raise ConfigError(
            f"algorithm {name!r} can choose algorithm.{option} only for SGD, not for {plan.training.optimizer!r}",
            hint=f"set algorithm.{option}, or {Feature.ADAPTIVE_OPTIMIZER.fix}",
        )
