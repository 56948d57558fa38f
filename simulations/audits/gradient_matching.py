"""Gradient matching attacks, which optimise an image until its gradient matches the observed one.

x is the image of P pixels (shape suffix P), L the loss, g the observed gradient (``seen``) and TV the total variation.
"""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy

from .digits import SIDE
from .server_view import Gradients

SMOOTHNESS = 1e-3  # α, the weight of total variation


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
