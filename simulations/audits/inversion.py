"""Inversion of gradients: how many pictures come back from what one step on each shows."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from .digits import make_digits, make_network
from .finding import Finding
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

ANALYTIC_IMAGES = 20  # for the attack that takes no time
MATCHING_IMAGES = 2  # for those that search
MAX_MSE = 0.01  # mean squared error of pixels from 0 to 1; the mean of all pictures is .07 from each

PROTECTED: dict[str, ServerView] = {
    "noise multiplier 1": noisy_gradient,
    f"mean of {SITES} sites": mean_gradient,
    "masks, one site's": masked_gradient,
}

InversionAttack = Callable[[nn.Module, Gradients], Tensor]


def invert_linear_layer(_module: nn.Module, seen: Gradients) -> Tensor:
    """x = ∂L/∂W_i / ∂L/∂b_i, for the neuron i of the first layer with the largest ∂L/∂b_i.

    Geiping et al. 2020, "Inverting gradients", proposition 3.1.
    """
    weight, bias = seen["0.weight"], seen["0.bias"]
    neuron = int(bias.abs().argmax())
    return (weight[neuron] / bias[neuron]).nan_to_num().clamp(0, 1)


def recovery_rate(attack: InversionAttack, protection: ServerView, pictures: int = ANALYTIC_IMAGES) -> float:
    """The share of the pictures that come back, each from a network of its own."""
    known, count = make_digits(max(pictures, SITES), seed=0), 0
    for index in range(pictures):
        module = make_network(index)
        found_P = attack(module, protection(module, known, index))
        count += float((found_P - known.pictures_NP[index]).square().mean()) < MAX_MSE
    return count / pictures


def audit_inversion() -> list[Finding]:
    """Of each attack: first where it has to succeed, then where it must not."""
    unprotected: dict[str, ServerView] = {"nothing": raw_gradient}
    only_clipped: dict[str, ServerView] = {"nothing": raw_gradient, "clipping alone": clipped_gradient}
    return [
        *_findings("read off a layer", invert_linear_layer, only_clipped, ANALYTIC_IMAGES),
        *_findings("search by distance", match_by_distance, unprotected, MATCHING_IMAGES),
        *_findings("search by direction", match_by_cosine, only_clipped, MATCHING_IMAGES),
    ]


def _findings(name: str, attack: InversionAttack, controls: dict[str, ServerView], pictures: int) -> list[Finding]:
    return [
        Finding(
            attack=name,
            protection=protection,
            measure="share of pictures",
            measured=recovery_rate(attack, see, pictures),
            limit=0.9 if protection in controls else 0.0,
            control=protection in controls,
        )
        for protection, see in (controls | PROTECTED).items()
    ]
