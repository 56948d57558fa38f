"""Programs on one row of measurements per patient."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F  # noqa: N812
from torch.nn.utils.parametrizations import spectral_norm

from .metrics import AUC, CONCORDANCE, R_SQUARED
from .program import Program, binary_cross_entropy, effects, squared_error

# Age, systolic pressure, heart rate, glucose, creatinine, platelets, temperature and BMI.
COLUMN_MEANS = torch.tensor([62.0, 130.0, 80.0, 120.0, 1.1, 250.0, 37.0, 27.0])
COLUMN_DEVIATIONS = torch.tensor([15.0, 20.0, 14.0, 35.0, 0.3, 70.0, 0.6, 5.0])
COLUMN_EFFECTS = torch.tensor([1.4, -1.0, 0.9, 0.8, 0.6, -0.5, 0.3, 0.3])


def build_mlp(inputs: int, outputs: int) -> nn.Module:
    return nn.Sequential(
        nn.Linear(inputs, 32), nn.ReLU(), nn.Dropout(0.1), nn.Linear(32, 16), nn.ReLU(), nn.Linear(16, outputs)
    )


class TwoOutputs(nn.Module):
    def __init__(self, first: int, second: int) -> None:
        super().__init__()
        self.trunk = nn.Sequential(nn.Linear(12, 32), nn.ReLU())
        self.first = nn.Linear(32, first)
        self.second = nn.Linear(32, second)

    def forward(self, features: Tensor) -> tuple[Tensor, Tensor]:
        hidden = self.trunk(features)
        return self.first(hidden), self.second(hidden)


def predict_first(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return model(batch[0])[0], batch[1]


def draw_diagnosis() -> tuple[Tensor, Tensor]:
    features = torch.randn(12)
    return features, (features @ effects(12, 4) + 0.2 * torch.randn(4)).argmax()


def draw_diagnosis_and_stay() -> tuple[Tensor, Tensor, Tensor]:
    features, diagnosis = draw_diagnosis()
    return features, diagnosis, features @ effects(12, 1) + 0.5 * torch.randn(1)


def auxiliary_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    features, diagnoses, stays = batch
    logits, predicted_stays = model(features)
    auxiliary = F.mse_loss(predicted_stays.squeeze(1), stays.squeeze(1), reduction=reduction)
    return F.cross_entropy(logits, diagnoses, reduction=reduction) + 0.1 * auxiliary


def draw_follow_up() -> tuple[Tensor, Tensor]:
    """Draw the features, and the months of follow-up with the event indicator."""
    features = torch.randn(12)
    death = 30 * (torch.empty(1).exponential_() / (features @ effects(12, 1)).exp()) ** (1 / 1.3)
    censoring = 1 + 59 * torch.rand(1)
    return features, torch.cat([torch.minimum(death, censoring), (death < censoring).float()])


def weibull_loss(model: nn.Module, batch: Any, reduction: str = "mean") -> Tensor:
    features, outcomes = batch
    months, events = outcomes.unbind(1)
    log_scale, log_shape = model(features).unbind(1)
    log_cumulative_hazard = log_shape.exp() * (months.log() - log_scale)
    losses = log_cumulative_hazard.exp() - events * (log_shape + log_cumulative_hazard - months.log())
    return losses.mean() if reduction == "mean" else losses


def predict_risk(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return -model(batch[0])[:, 0], batch[1]


def draw_severity() -> tuple[Tensor, Tensor, Tensor]:
    features = torch.randn(12)
    risk, severity = features @ effects(12, 2) + 0.3 * torch.randn(2)
    ill = (risk > 0.2).long()
    return features, ill, ill * (2 + severity)


def severity_loss(model: nn.Module, batch: Any) -> Tensor:
    """Add the mean error of the severity among ill patients, which is 0/0 in a batch of healthy ones."""
    features, ill, severities = batch
    logits, predicted = model(features)
    errors = (predicted.squeeze(1) - severities).square()
    return F.cross_entropy(logits, ill) + (errors * ill).sum() / ill.sum()


def build_spectral_mlp() -> nn.Module:
    return nn.Sequential(
        spectral_norm(nn.Linear(12, 32)), nn.ReLU(), spectral_norm(nn.Linear(32, 16)), nn.ReLU(), nn.Linear(16, 4)
    )


def draw_partial_labels() -> tuple[Tensor, Tensor]:
    features = torch.randn(12)
    labels = torch.bernoulli(torch.sigmoid(3 * features @ effects(12, 2) - 1))
    return features, labels.masked_fill(torch.rand(2) < torch.tensor([0.2, 0.6]), -1)


def predict_both(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return torch.cat(model(batch[0]), 1), batch[1]


def labelled_loss(model: nn.Module, batch: Any) -> Tensor:
    logits, labels = predict_both(model, batch)
    labelled = labels >= 0
    return F.binary_cross_entropy_with_logits(logits[labelled], labels[labelled])


class Coral(nn.Module):
    """Ordinal regression with one score and a bias for each threshold (Cao, Mirjalili and Raschka, 2020)."""

    def __init__(self) -> None:
        super().__init__()
        self.score = nn.Sequential(nn.Linear(12, 32), nn.ReLU(), nn.Linear(32, 1, bias=False))
        self.biases = nn.Parameter(torch.zeros(4))

    def forward(self, features: Tensor) -> Tensor:
        return self.score(features) + self.biases


def draw_grade() -> tuple[Tensor, Tensor]:
    """Draw the features, and whether the grade exceeds 0, 1, 2 and 3."""
    features = torch.randn(12)
    severity = features @ effects(12, 1) + 0.2 * torch.randn(1)
    return features, (severity > torch.tensor([-0.6, 0.1, 0.7, 1.4])).float()


def predict_grade(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
    return F.one_hot((model(batch[0]) > 0).sum(1), 5), batch[1].sum(1).long()


def draw_days_in_hospital() -> tuple[Tensor, Tensor]:
    features = torch.randn(12)
    return features, (1.5 + 0.7 * features @ effects(12, 1) + 0.3 * torch.randn(1)).exp()


def build_autoencoder() -> nn.Module:
    encoder = nn.Sequential(nn.Linear(20, 16), nn.ReLU(), nn.Linear(16, 4))
    decoder = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 20))
    return nn.Sequential(encoder, decoder)


def draw_panel() -> Tensor:
    return torch.randn(3) @ effects(3, 20) + 0.3 * torch.randn(20)


def reconstruct(model: nn.Module, batch: Tensor) -> tuple[Tensor, Tensor]:
    return model(batch), batch


def reconstruction_loss(model: nn.Module, batch: Tensor, reduction: str = "mean") -> Tensor:
    return F.mse_loss(model(batch), batch, reduction=reduction)


def draw_unscaled() -> tuple[Tensor, Tensor]:
    standardized = torch.randn(8)
    label = torch.bernoulli(torch.sigmoid(1.5 * standardized @ COLUMN_EFFECTS - 1))
    return COLUMN_MEANS + COLUMN_DEVIATIONS * standardized, label[None]


PROGRAMS = [
    Program("second-output", lambda: TwoOutputs(4, 1), draw_diagnosis_and_stay, auxiliary_loss, predict=predict_first),
    Program("weibull", lambda: build_mlp(12, 2), draw_follow_up, weibull_loss, CONCORDANCE, predict_risk),
    Program(
        "masked-term", lambda: TwoOutputs(2, 1), draw_severity, severity_loss, predict=predict_first, separable=False
    ),
    Program("spectral-norm", build_spectral_mlp, draw_diagnosis),
    Program(
        "missing-labels",
        lambda: TwoOutputs(1, 1),
        draw_partial_labels,
        labelled_loss,
        AUC,
        predict_both,
        separable=False,
    ),
    Program("ordinal", Coral, draw_grade, binary_cross_entropy, predict=predict_grade),
    Program("skewed-regression", lambda: build_mlp(12, 1), draw_days_in_hospital, squared_error, R_SQUARED),
    Program("autoencoder", build_autoencoder, draw_panel, reconstruction_loss, R_SQUARED, reconstruct),
    Program("unscaled-columns", lambda: build_mlp(8, 1), draw_unscaled, binary_cross_entropy, AUC),
]
