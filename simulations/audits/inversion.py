"""Gradient inversion audit: reconstruct training images from single-example gradients.

Gradient matching optimises an image until its gradient matches the observed one. x is the image of P pixels (shape
suffix P), L the loss, g the observed gradient (``seen``) and TV the total variation.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy

from . import labels
from .digits import SIDE, make_digits, make_network
from .finding import AuditFinding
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
SMOOTHNESS = 1e-3  # α, the weight of total variation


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


def match_by_distance(module: nn.Module, seen: Gradients, steps: int = 15) -> Tensor:
    """Minimise ‖∇L(x) - g‖² with L-BFGS from a grey image (Zhu et al. 2019, "Deep leakage from gradients")."""
    image_P = torch.full((SIDE**2,), 0.5, requires_grad=True)
    optimizer = torch.optim.LBFGS([image_P], max_iter=20, line_search_fn="strong_wolfe")

    def closure() -> Tensor:
        optimizer.zero_grad()
        loss = (_gradient(module, image_P, infer_label(seen)) - _flatten(seen)).square().sum()
        loss.backward()  # type: ignore[no-untyped-call]
        return loss

    for _ in range(steps):
        optimizer.step(closure)  # type: ignore[no-untyped-call]
    return image_P.detach().nan_to_num().clamp(0, 1)


def match_by_cosine(module: nn.Module, seen: Gradients, steps: int = 300) -> Tensor:
    """Minimise 1 - cos(∇L(x), g) + α TV(x) with Adam from a grey image, ignoring the gradient's norm.

    See Geiping et al. 2020, "Inverting gradients", eq. 4.
    """
    image_P = torch.full((SIDE**2,), 0.5, requires_grad=True)
    optimizer = torch.optim.Adam([image_P], lr=0.05)
    for _ in range(steps):
        optimizer.zero_grad()
        similarity = cosine_similarity(_gradient(module, image_P, infer_label(seen)), _flatten(seen), dim=0)
        (1 - similarity + SMOOTHNESS * _total_variation(image_P)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
        with torch.no_grad():
            image_P.clamp_(0, 1)
    return image_P.detach()


def infer_label(seen: Gradients) -> int:
    """Return the label, which is the only output with a negative bias gradient (Zhao et al. 2020, "iDLG")."""
    return int(seen["2.bias"].argmin())


def _gradient(module: nn.Module, image_P: Tensor, label: int) -> Tensor:
    loss = cross_entropy(module(image_P[None]), torch.tensor([label]))
    return torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(module.parameters()), create_graph=True)])


def _flatten(seen: Gradients) -> Tensor:
    return torch.cat([value.flatten() for value in seen.values()])


def _total_variation(image_P: Tensor) -> Tensor:
    square = image_P.reshape(SIDE, SIDE)
    return square.diff(dim=0).abs().mean() + square.diff(dim=1).abs().mean()
