"""Membership inference succeeds after non-private training and is close to chance after DP-SGD.

The tests are deterministic: all randomness is seeded, and DP-SGD uses the full batch in every step.
"""

from __future__ import annotations

import pytest
import torch
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.privacy.accounting.accountant import epsilon
from foedus.simulations.audits.membership import (
    RocSummary,
    make_records,
    private_terms,
    run_calibrated_attack,
    run_loss_attack,
    sample_members,
    summarise_roc,
    train_private_shadows,
    train_shadows,
)

FEW = 4


@pytest.mark.slow
def test_non_private_training_leaks_membership() -> None:
    included_SN = sample_members(FEW, seed=0)
    losses_SN = train_shadows(make_records(seed=0), included_SN)
    assert run_loss_attack(losses_SN, included_SN).area > 0.7
    assert run_calibrated_attack(losses_SN, included_SN).area > 0.7
    assert run_calibrated_attack(losses_SN, included_SN).tpr > 0.08


@pytest.mark.slow
def test_dp_sgd_hides_membership() -> None:
    included_SN = sample_members(FEW, seed=0)
    noises = (GaussianNoise(bytes([model]) * 32) for model in range(FEW))
    losses_SN = train_private_shadows(make_records(seed=0), included_SN, noises.__next__)
    for attack in (run_loss_attack, run_calibrated_attack):
        assert attack(losses_SN, included_SN).area < 0.6
        assert attack(losses_SN, included_SN).tpr < 0.05


def test_the_noise_is_that_of_a_small_epsilon() -> None:
    assert epsilon(private_terms(750).events, 1e-5, "rdp") < 3


def test_the_area_counts_pairs_in_the_right_order() -> None:
    scores_K, members_K = torch.tensor([3.0, 1.0, 2.0, 1.0]), torch.tensor([True, True, False, False])
    assert summarise_roc(scores_K, members_K) == RocSummary(area=(1 + 1 + 0 + 0.5) / 4, tpr=0.5)


def test_a_record_is_judged_by_models_that_have_not_seen_it() -> None:
    """The hard one has a larger loss than the easy one even where it was learnt."""
    included_SN = torch.tensor([[True, False], [False, True], [False, False]])
    losses_SN = torch.tensor([[1.0, 0.1], [3.0, 0.01], [3.0, 0.1]])
    assert run_loss_attack(losses_SN, included_SN).area < 1
    assert run_calibrated_attack(losses_SN, included_SN).area == pytest.approx(1)
