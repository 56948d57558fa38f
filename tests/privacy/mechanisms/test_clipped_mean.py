"""DP-FedAvg mean: clipping, noise and the adaptive clip norm, compared with directly computed values."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.plan import SitePrivacy
from foedus.privacy.mechanisms.adaptive_clipping import adapt_clip_norm, count_deviation, sum_multiplier
from foedus.privacy.mechanisms.clipped_mean import MeanNoise, clipped_weights, next_clip_norm
from pydantic import ValidationError

VECTORS = json.loads((Path(__file__).parents[1] / "accounting" / "federated.json").read_text())


def test_a_longer_update_is_scaled_back_and_one_of_norm_zero_is_none_to_divide_by() -> None:
    weights_N = clipped_weights(np.array([0.0, 1.0, 4.0, np.inf]), clip_norm=2.0, expected=10)
    np.testing.assert_allclose(weights_N, [0.1, 0.1, 0.05, 0.0])


def test_the_bound_is_for_all_tensors_together() -> None:
    """Two tensors of norm 1 under bound 1 have norm 1 together, each scaled by 1/√2 (fedbiomed#1443)."""
    assert clipped_weights(np.array([np.hypot(1, 1)]), 1.0, 1) == pytest.approx(0.5**0.5)


def test_noise_is_what_was_asked_for_and_the_same_in_every_block() -> None:
    noise = MeanNoise(0.3, ((b"a" * 32, 1), (b"b" * 32, -1)))
    whole = noise(0, np.full(100_001, 5.0, np.float32))
    assert whole.std() == pytest.approx(0.3 * 2**0.5, rel=0.02)
    np.testing.assert_array_equal(
        np.concatenate([noise(start, np.full(1, 5.0, np.float32)) for start in range(5)]), whole[:5]
    )
    assert "aaa" not in repr(noise)


@pytest.mark.parametrize("start", [0.1, 10.0])
def test_the_bound_finds_the_norms(start: float) -> None:
    """With all norms 1 it ends near 1, from above and from below (flower#5905 has it run away)."""
    privacy, clip_norm, bounds = SitePrivacy(unit="site", noise_multiplier=1.0, clipping="adaptive"), start, []
    for round in range(80):
        clip_norm = next_clip_norm(privacy, np.ones(50), clip_norm, 50, round.to_bytes(32, "big"))
        bounds.append(clip_norm)
    assert 0.8 < np.exp(np.mean(np.log(bounds[-20:]))) < 1.25


def test_a_fixed_bound_stays() -> None:
    assert next_clip_norm(SitePrivacy(unit="site", noise_multiplier=1.0), np.ones(5), 0.3, 5, bytes(32)) == 0.3


@pytest.mark.parametrize("vector", VECTORS["adaptive_clipping"])
def test_the_count_is_paid_for_once(vector: dict[str, float]) -> None:
    assert count_deviation(vector["cohort"]) == pytest.approx(vector["sigma_b"])
    assert sum_multiplier(vector["z"], vector["cohort"]) == pytest.approx(vector["z_delta"], abs=1e-6)


def test_adaptive_clipping_needs_enough_sites() -> None:
    refused = VECTORS["adaptive_clipping_refuse"]
    with pytest.raises(ConfigError, match="needs more than 10 examples or sites per step, got 10"):
        sum_multiplier(refused["z"], refused["cohort"])


def test_no_learning_rate_moves_the_bound_to_where_float32_cannot_clip() -> None:
    assert adapt_clip_norm(1.0, within=1.0, quantile=0.5, learning_rate=1e4) == pytest.approx(1e-6)
    assert adapt_clip_norm(1.0, within=0.0, quantile=0.5, learning_rate=1e4) == pytest.approx(1e6)
    with pytest.raises(ValidationError, match="clip_norm"):
        SitePrivacy(unit="site", noise_multiplier=1.0, clip_norm=1e-45)
