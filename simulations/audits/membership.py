"""Loss-based membership inference attacks.

Shape suffixes: S models, N records, K (model, record) pairs.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import Tensor

from . import labels
from .finding import AuditFinding
from .shadow_models import NOISE_MULTIPLIER, make_records, sample_members, train_private_shadows, train_shadows

SHADOWS = 8  # number of shadow models
FALSE_POSITIVE_RATE = 0.01


@dataclass(frozen=True, slots=True)
class RocSummary:
    """Summary of an attack's ROC curve.

    Attributes:
        area: The area under the curve. Random guessing gives 0.5.
        tpr: The true positive rate at a false positive rate of 1%.
    """

    area: float
    tpr: float


def run_loss_attack(losses_SN: Tensor, included_SN: Tensor) -> RocSummary:
    """Predict membership from a low loss (Yeom et al. 2018, "Privacy risk in machine learning", adversary 2)."""
    return summarise_roc(-losses_SN.flatten(), included_SN.flatten())


def run_calibrated_attack(losses_SN: Tensor, included_SN: Tensor) -> RocSummary:
    """Run the offline likelihood ratio attack with a global variance (Carlini et al. 2022).

    The score is φ minus its mean over the other models trained without the record, with φ = logit(e^-loss).
    """
    losses_SN = losses_SN.double().clamp(1e-9, 20)
    logits_SN = -losses_SN - torch.log(-torch.expm1(-losses_SN))
    without_SN = (~included_SN).double()
    sums_N, counts_N = (logits_SN * without_SN).sum(0), without_SN.sum(0)
    others_SN = counts_N - without_SN
    baseline_SN = (sums_N - logits_SN * without_SN) / others_SN
    valid_SN = others_SN > 0
    return summarise_roc((logits_SN - baseline_SN)[valid_SN], included_SN[valid_SN])


def summarise_roc(scores_K: Tensor, members_K: Tensor) -> RocSummary:
    """Summarise the ROC curve of scores that are higher for members."""
    inside, outside = scores_K[members_K], scores_K[~members_K].sort().values
    below = torch.searchsorted(outside, inside) + torch.searchsorted(outside, inside, right=True)
    limit = outside[-max(1, round(FALSE_POSITIVE_RATE * len(outside)))]
    return RocSummary(float(below.double().mean()) / (2 * len(outside)), float((inside > limit).double().mean()))


def audit_membership() -> list[AuditFinding]:
    """Attack non-private training, as a control, and DP-SGD."""
    data, included_SN = make_records(seed=0), sample_members(SHADOWS, seed=0)
    return [
        *_run_attacks(labels.NO_DEFENCE, train_shadows(data, included_SN), included_SN, control=True),
        *_run_attacks(
            f"noise multiplier {NOISE_MULTIPLIER:g}, 100 steps", train_private_shadows(data, included_SN), included_SN
        ),
    ]


def _run_attacks(
    protection: str, losses_SN: Tensor, included_SN: Tensor, *, control: bool = False
) -> list[AuditFinding]:
    simple, calibrated = run_loss_attack(losses_SN, included_SN), run_calibrated_attack(losses_SN, included_SN)
    return [
        AuditFinding(
            attack=attack, protection=protection, measure=measure, measured=measured, limit=limit, control=control
        )
        for attack, measure, measured, limit in (
            (labels.LOSS_MEMBERSHIP, labels.ROC_AUC, simple.area, 0.7 if control else 0.6),
            (labels.CALIBRATED_MEMBERSHIP, labels.ROC_AUC, calibrated.area, 0.7 if control else 0.6),
            (labels.CALIBRATED_MEMBERSHIP, labels.TPR_AT_1_PERCENT_FPR, calibrated.tpr, 0.05),
        )
    ]
