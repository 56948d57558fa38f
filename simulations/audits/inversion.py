"""Inversion of gradients: how many pictures come back from what one step on each shows."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor, nn

from .digits import digits, network
from .finding import Finding
from .gradient_matching import by_direction, by_distance
from .server_view import SITES, Gradients, Protection, averaged, clipped, masked, noised, raw

PICTURES = 20  # for the attack that takes no time
SEARCHED = 2  # for those that search
SAME = 0.01  # mean squared error of pixels from 0 to 1; the mean of all pictures is .07 from each

PROTECTED: dict[str, Protection] = {
    "noise multiplier 1": noised,
    f"mean of {SITES} sites": averaged,
    "masks, one site's": masked,
}

Attack = Callable[[nn.Module, Gradients], Tensor]


def read_off(_module: nn.Module, seen: Gradients) -> Tensor:
    """x = ∂L/∂W_i / ∂L/∂b_i, for the neuron i of the first layer with the largest ∂L/∂b_i.

    Geiping et al. 2020, "Inverting gradients", proposition 3.1.
    """
    weight, bias = seen["0.weight"], seen["0.bias"]
    neuron = int(bias.abs().argmax())
    return (weight[neuron] / bias[neuron]).nan_to_num().clamp(0, 1)


def recovered(attack: Attack, protection: Protection, pictures: int = PICTURES) -> float:
    """The share of the pictures that come back, each from a network of its own."""
    known, count = digits(max(pictures, SITES), seed=0), 0
    for index in range(pictures):
        module = network(index)
        found_P = attack(module, protection(module, known, index))
        count += float((found_P - known.pictures_NP[index]).square().mean()) < SAME
    return count / pictures


def inversion_findings() -> list[Finding]:
    """Of each attack: first where it has to succeed, then where it must not."""
    unprotected: dict[str, Protection] = {"nothing": raw}
    only_clipped: dict[str, Protection] = {"nothing": raw, "clipping alone": clipped}
    return [
        *_findings("read off a layer", read_off, only_clipped, PICTURES),
        *_findings("search by distance", by_distance, unprotected, SEARCHED),
        *_findings("search by direction", by_direction, only_clipped, SEARCHED),
    ]


def _findings(name: str, attack: Attack, controls: dict[str, Protection], pictures: int) -> list[Finding]:
    return [
        Finding(
            attack=name,
            protection=protection,
            measure="share of pictures",
            measured=recovered(attack, see, pictures),
            limit=0.9 if protection in controls else 0.0,
            control=protection in controls,
        )
        for protection, see in (controls | PROTECTED).items()
    ]
