"""Membership inference: who was in the training data, told by the loss alone.

Shape suffixes: S models, N records, K pairs of a model and a record.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from .finding import Finding
from .shadow_models import NOISE_MULTIPLIER, make_records, sample_members, train_private_shadows, train_shadows

SHADOWS = 8
FALSE_POSITIVE_RATE = 0.01


@dataclass(frozen=True, slots=True)
class RocSummary:
    """How well members and others are told apart.

    Attributes:
        area: under the curve of true against false alarms; .5 is guessing.
        surely: the share of members found while 1 % of the others are taken for some.
    """

    area: float
    surely: float


def run_loss_attack(losses_SN: Tensor, included_SN: Tensor) -> RocSummary:
    """A member has a small loss (Yeom et al. 2018, "Privacy risk in machine learning", adversary 2)."""
    return summarise_roc(-losses_SN.flatten(), included_SN.flatten())


def run_calibrated_attack(losses_SN: Tensor, included_SN: Tensor) -> RocSummary:
    """A member is known better than by models that have not seen it (Carlini et al. 2022, offline, equal spread).

    The score is φ - mean φ over the other models trained without the record, φ = log p/(1 - p), p = e^-loss.
    """
    losses_SN = losses_SN.double().clamp(1e-9, 20)
    known_SN = -losses_SN - torch.log(-torch.expm1(-losses_SN))
    without_SN = (~included_SN).double()
    sums_N, counts_N = (known_SN * without_SN).sum(0), without_SN.sum(0)
    others_SN = counts_N - without_SN
    usual_SN = (sums_N - known_SN * without_SN) / others_SN
    judged_SN = others_SN > 0
    return summarise_roc((known_SN - usual_SN)[judged_SN], included_SN[judged_SN])


def summarise_roc(scores_K: Tensor, members_K: Tensor) -> RocSummary:
    """How well high scores say who is a member."""
    inside, outside = scores_K[members_K], scores_K[~members_K].sort().values
    below = torch.searchsorted(outside, inside) + torch.searchsorted(outside, inside, right=True)
    limit = outside[-max(1, round(FALSE_POSITIVE_RATE * len(outside)))]
    return RocSummary(float(below.double().mean()) / (2 * len(outside)), float((inside > limit).double().mean()))


def audit_membership() -> list[Finding]:
    """Of plain training, where the attacks have to succeed, and of DP-SGD."""
    known, included_SN = make_records(seed=0), sample_members(SHADOWS, seed=0)
    return [
        *_findings("nothing", train_shadows(known, included_SN), included_SN, control=True),
        *_findings(
            f"noise multiplier {NOISE_MULTIPLIER:g}, 100 steps", train_private_shadows(known, included_SN), included_SN
        ),
    ]


def _findings(protection: str, losses_SN: Tensor, included_SN: Tensor, *, control: bool = False) -> list[Finding]:
    simple, better = run_loss_attack(losses_SN, included_SN), run_calibrated_attack(losses_SN, included_SN)
    area, surely = "area under the curve", "found at 1 % false alarms"
    return [
        Finding(attack=attack, protection=protection, measure=measure, measured=measured, limit=limit, control=control)
        for attack, measure, measured, limit in (
            ("membership by loss", area, simple.area, 0.7 if control else 0.6),
            ("membership, calibrated", area, better.area, 0.7 if control else 0.6),
            ("membership, calibrated", surely, better.surely, 0.05),
        )
    ]
