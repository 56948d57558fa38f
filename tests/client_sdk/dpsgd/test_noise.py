"""DP-SGD noise: Gaussian, discretised to a grid, independent where required, and identical across replicas."""

from __future__ import annotations

import math

import pytest
import torch
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.privacy.mechanisms.gaussian import GRID_STEPS, deviation
from torch import Tensor

SIZE, STD = 200_000, 0.7


def drawn(noise: GaussianNoise, *, step: int = 0, name: str = "w", shard: int = 0) -> Tensor:
    return noise.add(torch.zeros(SIZE, dtype=torch.float64), STD, step=step, name=name, shard=shard)


def correlation(left: Tensor, right: Tensor) -> float:
    return float(torch.corrcoef(torch.stack([left, right]))[0, 1])


def test_values_are_gaussian_with_the_deviation_asked_for() -> None:
    values = drawn(GaussianNoise()) / STD
    assert abs(float(values.mean())) < 6 / SIZE**0.5
    assert abs(float(values.std()) - 1) < 0.01
    # Kolmogorov's statistic: beyond 3 in a run of about 10^7
    ordered, places = values.sort().values, torch.arange(1, SIZE + 1) / SIZE
    assert float((torch.special.ndtr(ordered) - places).abs().max()) * SIZE**0.5 < 3


@pytest.mark.parametrize("size", [1, 2, 65_535, 65_537])
def test_every_coordinate_of_any_shape_is_noised(size: int) -> None:
    values = GaussianNoise().add(torch.zeros(size, 1), 1.0, step=0, name="w")
    assert values.shape == (size, 1)
    assert values.dtype == torch.float32
    assert bool((values != 0).all())


def test_the_odd_values_of_pairs_are_independent() -> None:
    values = drawn(GaussianNoise())
    for lag in (1, SIZE // 2, 65_536, 32_768):
        assert abs(correlation(values[:-lag], values[lag:])) < 0.03
        assert abs(correlation(values[:-lag].square(), values[lag:].square())) < 0.03


@pytest.mark.parametrize("other", [{"step": 1}, {"name": "v"}, {"shard": 1}])
def test_steps_names_and_shards_have_streams_of_their_own(other: dict[str, int]) -> None:
    noise = GaussianNoise()
    assert abs(correlation(drawn(noise), drawn(noise, **other))) < 0.02


def test_who_shares_the_secret_adds_the_same_and_others_do_not() -> None:
    noise = GaussianNoise()
    assert torch.equal(drawn(noise), drawn(GaussianNoise(noise.secret)))
    assert abs(correlation(drawn(noise), drawn(GaussianNoise()))) < 0.02
    torch.manual_seed(0)
    first = drawn(GaussianNoise())
    torch.manual_seed(0)
    assert not torch.equal(first, drawn(GaussianNoise()))


@pytest.mark.parametrize("value", [0.0, 1.0, 1e-12, 0.3, 123.456])
def test_all_sums_give_values_of_one_grid(value: float) -> None:
    values = (
        GaussianNoise().add(torch.full((SIZE,), value, dtype=torch.float64), STD, step=0, name="w") / STD * GRID_STEPS
    )
    assert float((values - values.round()).abs().max()) < 1e-4  # the division's own rounding
    assert set((values.round().to(torch.int64) % 64).tolist()) == set(range(64))  # no place of it is left out


def test_the_secret_does_not_show() -> None:
    assert GaussianNoise(b"s" * 32).secret.decode() not in repr(GaussianNoise(b"s" * 32))


def test_rounded_sums_get_a_little_more() -> None:
    clip, sigma, size = 0.5, 2.0, 10**9
    added = deviation(sigma, clip, size)
    assert added >= sigma * (clip * (1 + 2.0**-10) + math.sqrt(size) * sigma * clip / GRID_STEPS)
    assert added < 1.002 * sigma * clip
