"""Poisson sampling for DP-SGD: batch size variance Nq(1-q), independent examples and non-reproducible draws."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.client_sdk.dpsgd.loading.sampling import PoissonSampler, split_batch
from foedus.errors import ConfigError

N, Q, STEPS = 500, 0.1, 4000


def test_sizes_have_the_mean_and_the_variance_of_poisson_sampling() -> None:
    sampler = PoissonSampler(N, Q)
    draws = [sampler.draw() for _ in range(STEPS)]
    sizes = np.array([len(draw) for draw in draws])
    # six standard errors of a mean and of a variance: a false alarm in about 10^8 runs
    variance = N * Q * (1 - Q)
    assert abs(sizes.mean() - N * Q) < 6 * (variance / STEPS) ** 0.5
    assert abs(sizes.var() - variance) < 6 * variance * (2 / STEPS) ** 0.5
    counts = np.bincount(np.concatenate(draws), minlength=N)
    assert abs(counts - STEPS * Q).max() < 8 * (STEPS * Q * (1 - Q)) ** 0.5


def test_samplers_made_alike_draw_apart() -> None:
    assert PoissonSampler(N, 0.5).draw().tolist() != PoissonSampler(N, 0.5).draw().tolist()


def test_a_draw_may_be_empty_and_the_divisor_stays_public() -> None:
    sampler = PoissonSampler(1, 1e-9)
    assert len(sampler.draw()) == 0
    assert sampler.expected == 1e-9
    assert split_batch(sampler.draw(), 4) == []


def test_every_example_is_drawn_at_probability_one() -> None:
    assert PoissonSampler(5, 1.0).draw().tolist() == [0, 1, 2, 3, 4]


def test_virtual_batches_part_one_step() -> None:
    parts = split_batch(np.arange(7), 3)
    assert [part.tolist() for part in parts] == [[0, 1, 2], [3, 4, 5], [6]]


@pytest.mark.parametrize("probability", [0.0, -0.1, 1.1, float("nan")])
def test_a_probability_that_is_none_is_refused(probability: float) -> None:
    with pytest.raises(ConfigError, match="sampling probability"):
        PoissonSampler(N, probability)


def test_empty_dataset_and_zero_batch_size_are_rejected() -> None:
    with pytest.raises(ConfigError, match="at least one example, got 0"):
        PoissonSampler(0, 0.5)
    with pytest.raises(ConfigError, match=r"physical batch .* got 0"):
        split_batch(np.arange(3), 0)
