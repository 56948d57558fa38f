"""Pictures found by search: those whose gradient comes closest to what was seen."""

from __future__ import annotations

import torch
from torch import Tensor, nn
from torch.nn.functional import cosine_similarity, cross_entropy

from .digits import SIDE
from .server_view import Gradients

SMOOTHNESS = 1e-3  # the weight of total variation


def match_by_distance(module: nn.Module, seen: Gradients, steps: int = 15) -> Tensor:
    """The least ‖∇L(x) - g‖², by L-BFGS from grey (Zhu et al. 2019, "Deep leakage from gradients")."""
    picture_P = torch.full((SIDE**2,), 0.5, requires_grad=True)
    search = torch.optim.LBFGS([picture_P], max_iter=20, line_search_fn="strong_wolfe")

    def off() -> Tensor:
        search.zero_grad()
        loss = (_gradient(module, picture_P, infer_label(seen)) - _flat(seen)).square().sum()
        loss.backward()  # type: ignore[no-untyped-call]
        return loss

    for _ in range(steps):
        search.step(off)  # type: ignore[no-untyped-call]
    return picture_P.detach().nan_to_num().clamp(0, 1)


def match_by_cosine(module: nn.Module, seen: Gradients, steps: int = 300) -> Tensor:
    """The least 1 - cos(∇L(x), g) + α TV(x), by Adam from ``start_P``; the gradient's length does not matter.

    Geiping et al. 2020, "Inverting gradients", eq. 4.
    """
    picture_P = torch.full((SIDE**2,), 0.5, requires_grad=True)
    search = torch.optim.Adam([picture_P], lr=0.05)
    for _ in range(steps):
        search.zero_grad()
        alike = cosine_similarity(_gradient(module, picture_P, infer_label(seen)), _flat(seen), dim=0)
        (1 - alike + SMOOTHNESS * _variation(picture_P)).backward()  # type: ignore[no-untyped-call]
        search.step()
        with torch.no_grad():
            picture_P.clamp_(0, 1)
    return picture_P.detach()


def infer_label(seen: Gradients) -> int:
    """What the picture shows: alone its output has a negative gradient (Zhao et al. 2020, "iDLG")."""
    return int(seen["2.bias"].argmin())


def _gradient(module: nn.Module, picture_P: Tensor, shows: int) -> Tensor:
    loss = cross_entropy(module(picture_P[None]), torch.tensor([shows]))
    return torch.cat([g.flatten() for g in torch.autograd.grad(loss, list(module.parameters()), create_graph=True)])


def _flat(seen: Gradients) -> Tensor:
    return torch.cat([value.flatten() for value in seen.values()])


def _variation(picture_P: Tensor) -> Tensor:
    square = picture_P.reshape(SIDE, SIDE)
    return square.diff(dim=0).abs().mean() + square.diff(dim=1).abs().mean()
