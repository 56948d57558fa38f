"""Gradient inversion audit: reconstruct training images from single-example gradients."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from . import labels
from .digits import make_digits, make_network
from .finding import AuditFinding
from .gradient_matching import match_by_cosine, match_by_distance
from .server_view import (
    SITES,
    Gradients,
    ServerView,
    clipped_gradient,
    masked_gradient,
    mean_gradient,
    noisy_gradient,
    raw_gradient,
)

ANALYTIC_IMAGES = 20  # number of images to attack
MATCHING_IMAGES = 2  # gradient matching is much slower
MAX_MSE = 0.01  # below this error, an image counts as recovered; the mean of all images scores 0.07

PROTECTED: dict[str, ServerView] = {
    "noise multiplier 1": noisy_gradient,
    f"mean of {SITES} sites": mean_gradient,
    labels.ONE_MASKED_UPLOAD: masked_gradient,
}

InversionAttack = Callable[[nn.Module, Gradients], Tensor]


def invert_linear_layer(_module: nn.Module, seen: Gradients) -> Tensor:
    """Recover the input as ∂L/∂W_i / ∂L/∂b_i, for the first-layer neuron i with the largest bias gradient.

    See Geiping et al. 2020, "Inverting gradients", proposition 3.1.
    """
    weight, bias = seen["0.weight"], seen["0.bias"]
    neuron = int(bias.abs().argmax())
    return (weight[neuron] / bias[neuron]).nan_to_num().clamp(0, 1)


def recovery_rate(attack: InversionAttack, protection: ServerView, pictures: int = ANALYTIC_IMAGES) -> float:
    """Return the fraction of images that the attack recovers, using a new network for each."""
    data, count = make_digits(max(pictures, SITES), seed=0), 0
    for index in range(pictures):
        module = make_network(index)
        recovered_P = attack(module, protection(module, data, index))
        count += float((recovered_P - data.pictures_NP[index]).square().mean()) < MAX_MSE
    return count / pictures


def audit_inversion() -> list[AuditFinding]:
    """Run each attack on controls, where it must succeed, and on defences, where it must fail."""
    unprotected: dict[str, ServerView] = {labels.NO_DEFENCE: raw_gradient}
    only_clipped: dict[str, ServerView] = {labels.NO_DEFENCE: raw_gradient, labels.CLIPPING_ONLY: clipped_gradient}
    return [
        *_run_attack(labels.ANALYTIC_INVERSION, invert_linear_layer, only_clipped, ANALYTIC_IMAGES),
        *_run_attack(labels.L2_GRADIENT_MATCHING, match_by_distance, unprotected, MATCHING_IMAGES),
        *_run_attack(labels.COSINE_GRADIENT_MATCHING, match_by_cosine, only_clipped, MATCHING_IMAGES),
    ]


def _run_attack(
    name: str, attack: InversionAttack, controls: dict[str, ServerView], pictures: int
) -> list[AuditFinding]:
    return [
        AuditFinding(
            attack=name,
            protection=protection,
            measure=labels.RECOVERY_RATE,
            measured=recovery_rate(attack, view, pictures),
            limit=0.9 if protection in controls else 0.0,
            control=protection in controls,
        )
        for protection, view in (controls | PROTECTED).items()
    ]
