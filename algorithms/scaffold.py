"""SCAFFOLD (Karimireddy et al. 2020, "SCAFFOLD: Stochastic Controlled Averaging for Federated Learning", option II).

Control variates estimate the gradient of each site (c_k) and of the federation (c), and their difference cancels
client drift. With Δ_k a site's update, a_k its effective steps (see ``fednova``) and η the learning rate:

    site:    adds c − c_k to every gradient;  c_k ← c_k − c − Δ_k / (η a_k)
    server:  w ← w + Σ p_k Δ_k;               c ← c − (W_S / W) (c + Σ p_k Δ_k / (η a_k))

The second equation is the paper's c ← c + (|S| / N) mean(Δc_k), with the weights of the model's mean. A site that joins
starts from c_k = c, so the corrections always sum to zero (see ``interface.population``).

The server needs the two sums Σ p_k Δ_k and Σ p_k Δ_k / a_k. If only one site has another a_k, they reveal its update,
which would defeat secure aggregation. With ``normalised``, sites send one vector, which replaces Δ_k / a_k above:

    site:    sends u_k = Δ_k / max(a_k, ā), where ā is the previous round's Σ p_k a_k
    server:  w ← w + (Σ p_k a_k) · Σ p_k u_k

The corrections stop changing only if all u_k are equal, and the model only if they are zero, so the fixed point is the
same. With equal a_k, so is the algorithm. Dividing by a_k alone, as FedNova does, would stretch the noisy updates of
small sites until training oscillates.

Shape suffixes: D trainable values.
"""

from __future__ import annotations

import numpy as np

from ..models.layout import Layout
from ..models.modelfile import Model
from ..plan import Plan, Positive
from .fednova import STEPS, average_steps, normalise_update, restore_length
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

CONTROL, MEAN_STEP = "control", "mean_step"
USUAL_STEPS = Extra("usual_steps", 1, "the mean of the sites' effective steps in the previous round")


class Scaffold(Algorithm):
    """Control variates that correct each local gradient for client drift.

    Attributes:
        normalised: Send one vector instead of two, which halves the upload. If unset, it is chosen at submission:
            true with secure aggregation, which requires it, with compressed uploads, and with fixed ``training.steps``.
        patience: The corrections restart once a site has been absent for this many times its usual gap between rounds.
    """

    name = "scaffold"
    conflicts = {
        **population.CONFLICTS,
        Feature.ADAPTIVE_OPTIMIZER: "it derives a site's gradient from the distance that SGD moved",
        Feature.KEPT_MOMENTUM: "it would take the momentum of earlier rounds for part of a site's gradient",
        Feature.SPARSE_UPLOADS: "its correction cancels the residual of error feedback, so most of each update is lost",
    }
    supports_dp_sgd = True
    keeps_state = True
    counts_steps = True

    normalised: bool | None = None
    patience: Positive = 10.0

    def choose_options(self, plan: Plan) -> dict[str, bool]:
        one_vector = plan.mode.hides_updates or plan.upload_compression is not None or plan.adapts_uploads
        return {"normalised": one_vector or _has_equal_steps(plan)} if self.normalised is None else {}

    def uploads(self, layout: Layout) -> tuple[Extra, ...]:
        if self.normalised:
            return population.UPLOAD, STEPS
        mean_step = Extra(MEAN_STEP, layout.num_trainable, "the update divided by the local steps", maskable=False)
        return population.UPLOAD, mean_step

    def downloads(self, layout: Layout) -> tuple[Extra, ...]:
        control = Extra(CONTROL, layout.num_trainable, "the mean of the sites' control variates")
        return population.DOWNLOAD, control, USUAL_STEPS

    def correct(self, site: SiteRound) -> Correction:
        return Correction(shift_D=-_read_drift(site, population.Member(site, self.name)))

    def finish(self, site: SiteRound, trained: Model) -> Contribution:
        usual = float(site.broadcast.get(USUAL_STEPS.name, [0])[0])
        member, (step_D, steps) = population.Member(site, self.name), normalise_update(site, trained, usual)
        state = member.state
        if member.trained:
            state = {CONTROL: member.carried * _read_drift(site, member) - step_D / site.training.learning_rate}
        if self.normalised:
            return Contribution(trained, {**member.put(state), **steps}, step_D)
        return Contribution(trained, {**member.put(state), MEAN_STEP: step_D})

    def update(self, state: Tensors, round: ServerRound) -> tuple[Vector, Tensors]:
        census = population.take_census(state, round, self.patience)
        control_D = np.zeros_like(round.update_D)
        if not census.restarted:
            step_D = round.update_D if self.normalised else round.extras[MEAN_STEP]
            control_D += (1 - census.share * census.trained) * state.get(CONTROL, control_D)
            control_D -= census.share / round.training.learning_rate * step_D
        usual = np.array([average_steps(round) if self.normalised else 0], np.float32)
        next_state = {**census.state, CONTROL: control_D, USUAL_STEPS.name: usual}
        return restore_length(round) if self.normalised else round.update_D, next_state

    def broadcast(self, state: Tensors) -> Tensors:
        return {name: state[name] for name in (population.KEY, CONTROL, USUAL_STEPS.name)}


def _has_equal_steps(plan: Plan) -> bool:
    return plan.training.steps is not None and plan.training.max_seconds is None


def _read_drift(site: SiteRound, member: population.Member) -> Vector:
    """Return c_k − c, which is zero for a site that joins."""
    if CONTROL not in member.state:
        return np.zeros_like(site.received.trainable_D)
    drift_D: Vector = member.state[CONTROL] - site.broadcast[CONTROL]
    return drift_D
