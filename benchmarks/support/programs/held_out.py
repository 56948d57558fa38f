"""Programs for evaluation only. Do not use them to choose the defaults of automatic DP-SGD."""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.utils.data import DataLoader

from .metrics import AUC, R_SQUARED
from .program import Program, effects, predict, pretrain, seeded, squared_error
from .sequences import draw_length

MAX_ATOMS = 8
ELEMENT_FREQUENCIES = torch.tensor([0.5, 0.2, 0.2, 0.1])  # carbon, nitrogen, oxygen and chlorine
ELEMENT_SOLUBILITIES = torch.tensor([-0.4, 0.5, 0.7, -0.9])
FIELD_SIZES = (10, 6, 3, 4)  # merchant category, region, channel and time of day
FIELD_OFFSETS = torch.tensor([0, *FIELD_SIZES[:-1]]).cumsum(0)
EVENT_TYPES = 12


def draw_expression() -> tuple[Tensor, Tensor]:
    """Draw the expression of 24 genes and the activity of the six pathways that drive it."""
    pathways = torch.randn(6)
    return pathways @ effects(6, 24) + 0.5 * torch.randn(24), pathways


def draw_subtype() -> tuple[Tensor, Tensor]:
    """Draw a tumour's subtype, and its expression on an assay that differs from the one used in pretraining."""
    expression, pathways = draw_expression()
    return torch.linspace(0.5, 1.5, 24) * expression + 0.3, (pathways @ effects(6, 4)).argmax()


def build_encoder() -> nn.Sequential:
    return nn.Sequential(nn.Linear(24, 32), nn.LayerNorm(32), nn.GELU(), nn.Linear(32, 16), nn.GELU())


@cache
def pretrain_encoder() -> dict[str, Tensor]:
    with seeded(9003):
        encoder = build_encoder()
        loader = DataLoader([draw_expression() for _ in range(2000)], batch_size=64)
        pretrain(nn.Sequential(encoder, nn.Linear(16, 6)), squared_error, loader, epochs=4)
    return encoder.state_dict()


class LoRALinear(nn.Module):
    def __init__(self, base: nn.Linear, rank: int = 2, alpha: float = 4.0) -> None:
        super().__init__()
        self.base = base
        self.down = nn.Linear(base.in_features, rank, bias=False)
        self.up = nn.Linear(rank, base.out_features, bias=False)
        self.scaling = alpha / rank
        nn.init.zeros_(self.up.weight)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.base(inputs) + self.scaling * self.up(self.down(inputs))


def build_lora_classifier() -> nn.Module:
    encoder = build_encoder()
    encoder.load_state_dict(pretrain_encoder())
    encoder.requires_grad_(False)
    layers = [LoRALinear(layer) if isinstance(layer, nn.Linear) else layer for layer in encoder]
    return nn.Sequential(*layers, nn.Linear(16, 4))


class GraphNetwork(nn.Module):
    """Message passing on dense adjacency matrices, followed by a sum over the atoms."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(4, 12)
        self.messages = nn.ModuleList(nn.Linear(12, 12) for _ in range(2))
        self.readout = nn.Linear(12, 1)

    def forward(self, atoms: Tensor, bonds: Tensor, mask: Tensor) -> Tensor:
        hidden = self.embed(atoms)
        for message in self.messages:
            hidden = hidden + F.relu(bonds @ message(hidden))
        return self.readout((hidden * mask[..., None]).sum(1))


def draw_molecule() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Draw a padded acyclic molecule, whose log solubility depends on its atoms and its carbon-oxygen bonds."""
    count = draw_length(4, MAX_ATOMS)
    mask = torch.arange(MAX_ATOMS) < count
    elements = torch.multinomial(ELEMENT_FREQUENCIES, MAX_ATOMS, replacement=True)
    atoms = F.one_hot(elements, 4).float() * mask[:, None]
    bonds = torch.zeros(MAX_ATOMS, MAX_ATOMS)
    for atom in range(1, count):
        bonds[atom, torch.randint(max(0, atom - 3), atom, ())] = 1
    bonds = bonds + bonds.T
    solubility = (atoms @ ELEMENT_SOLUBILITIES).sum() + 0.6 * atoms[:, 0] @ bonds @ atoms[:, 2] - 3
    return atoms, bonds, mask, solubility + 0.5 * torch.randn(1)


class SignatureEncoder(nn.Module):
    """One encoder applied to each signature of a triplet, with embeddings of unit norm."""

    def __init__(self) -> None:
        super().__init__()
        self.encoder = nn.Sequential(nn.Linear(16, 24), nn.ReLU(), nn.Linear(24, 8))

    def forward(self, *signatures: Tensor) -> list[Tensor]:
        return [F.normalize(self.encoder(signature), dim=1) for signature in signatures]


def draw_signatures() -> tuple[Tensor, ...]:
    """Draw the features of a customer's specimen, a genuine signature and a forgery, each with a different pen."""
    customer, forger = torch.randn(2, 4)
    styles = torch.stack([customer, customer, forger]) @ effects(4, 16)
    pens = torch.randn(3, 3) @ effects(3, 16)
    return (0.4 * styles + 0.9 * pens + 0.2 * torch.randn(3, 16)).unbind()


def triplet_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    return F.triplet_margin_loss(*model(*batch), margin=0.2, reduction=reduction)


def verify_signatures(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    specimens, genuine, forged = model(*batch)
    similarities = torch.cat([F.cosine_similarity(specimens, genuine), F.cosine_similarity(specimens, forged)])
    labels = torch.cat([torch.ones(len(genuine)), torch.zeros(len(forged))])
    return similarities[:, None], labels[:, None]


class FactorizationMachine(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("offsets", FIELD_OFFSETS.clone())
        self.numeric = nn.Linear(3, 1)
        self.weights = nn.Embedding(sum(FIELD_SIZES), 1)
        self.factors = nn.Embedding(sum(FIELD_SIZES), 4)
        nn.init.zeros_(self.weights.weight)
        nn.init.normal_(self.factors.weight, std=0.01)

    def forward(self, categories: Tensor, amounts: Tensor) -> Tensor:
        indices = categories + self.offsets
        factors = self.factors(indices)
        interactions = 0.5 * (factors.sum(1).square() - factors.square().sum(1)).sum(1, keepdim=True)
        return self.numeric(amounts) + self.weights(indices).sum(1) + interactions


def draw_payment() -> tuple[Tensor, Tensor, Tensor]:
    """Draw a payment whose risk of fraud includes an interaction of the merchant category and the channel."""
    categories = torch.cat([torch.multinomial(1 / torch.arange(1, size + 1), 1) for size in FIELD_SIZES])
    amounts = torch.randn(3)
    weights, factors = 4 * effects(sum(FIELD_SIZES), 2)[categories + FIELD_OFFSETS].T
    risk = amounts @ effects(3, 1) + weights.sum() + factors[0] * factors[2]
    return categories, amounts, torch.bernoulli(torch.sigmoid(risk - 4))


def fraud_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    logits, labels = predict(model, batch)
    weight = torch.tensor([10.0], device=logits.device)
    return F.binary_cross_entropy_with_logits(logits, labels, pos_weight=weight, reduction=reduction)


class NextEvent(nn.Module):
    """An autoregressive model with a gated causal convolution and tied input and output embeddings."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(EVENT_TYPES, 12)
        self.convolution = nn.Conv1d(12, 24, 2)
        self.norm = nn.LayerNorm(12)
        self.decoder = nn.Linear(12, EVENT_TYPES, bias=False)
        self.decoder.weight = self.embedding.weight
        nn.init.normal_(self.embedding.weight, std=0.02)

    def forward(self, events: Tensor) -> Tensor:
        hidden = self.embedding(events).transpose(1, 2)
        hidden = hidden + F.glu(self.convolution(F.pad(hidden, (1, 0))), dim=1)
        return self.decoder(self.norm(hidden.transpose(1, 2)))


def draw_admission() -> Tensor:
    """Draw the first eight events of an admission. Each depends on the two before it."""
    last, earlier = effects(EVENT_TYPES, 2 * EVENT_TYPES).T.chunk(2)
    events = torch.randint(EVENT_TYPES, (2,)).tolist()
    for _ in range(8):
        logits = 8 * last[events[-1]] + 4 * earlier[events[-2]]
        events.append(int(torch.multinomial(logits.softmax(0), 1)))
    return torch.tensor(events[2:])


def next_event_loss(model: nn.Module, batch: Tensor, reduction: str = "mean") -> Tensor:
    return F.cross_entropy(model(batch[:, :-1]).transpose(1, 2), batch[:, 1:], reduction=reduction)


def predict_events(model: nn.Module, batch: Tensor) -> tuple[Tensor, Tensor]:
    return model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten()


PROGRAMS = [
    Program("lora", build_lora_classifier, draw_subtype),
    Program("molecule-graph", GraphNetwork, draw_molecule, squared_error, R_SQUARED),
    Program("triplet", SignatureEncoder, draw_signatures, triplet_loss, AUC, verify_signatures),
    Program("factorization-machine", FactorizationMachine, draw_payment, fraud_loss, AUC, has_class_weights=True),
    Program("next-event", NextEvent, draw_admission, next_event_loss, predict=predict_events),
]
