"""Calibration of the noise multiplier for a target ε, and of the number of rounds that a budget allows."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from foedus.errors import ConfigError
from foedus.privacy.accounting import accountant
from foedus.privacy.accounting.accountant import compute_privacy_loss, epsilon
from foedus.privacy.accounting.calibration import find_noise_multiplier, rounds_left
from foedus.privacy.events import Event, Gaussian, NoiselessRelease, PoissonSampledGaussian

BUDGET = json.loads((Path(__file__).parent / "federated.json").read_text())["budget_refusal"]
ROUND = PoissonSampledGaussian(
    noise_multiplier=BUDGET["sigma"], sampling_probability=BUDGET["q"], steps=BUDGET["steps_per_round"]
)


@pytest.mark.slow
def test_how_many_rounds_a_budget_lasts() -> None:
    allowed = BUDGET["rounds_allowed"]
    assert rounds_left((), (ROUND,), BUDGET["budget_epsilon"], BUDGET["delta"]) == allowed
    assert rounds_left((ROUND,) * 300, (ROUND,), BUDGET["budget_epsilon"], BUDGET["delta"]) == allowed - 300
    assert rounds_left((ROUND,), (ROUND,), 0.1, BUDGET["delta"]) == 0
    assert rounds_left((NoiselessRelease(),), (ROUND,), 100.0, 1e-5) == 0
    with pytest.raises(ConfigError, match="costs nothing"):
        rounds_left((), (), 1.0, 1e-5)


def test_noise_is_never_next_to_none() -> None:
    """Who is drawn once in a million times could do without, as far as ε and δ go."""
    assert find_noise_multiplier(50.0, 1e-5, 1e-6, 1) == 0.3


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "q", "steps", "before"),
    [
        (8.0, 0.1, 300, ()),
        (1.0, 0.01, 3000, ()),
        (8.0, 1.0, 10, ()),
        (3.0, 0.02, 500, (Gaussian(noise_multiplier=2.5),)),
    ],
)
def test_noise_meets_the_target_and_not_much_less_would(
    target: float, q: float, steps: int, before: tuple[Event, ...]
) -> None:
    z = find_noise_multiplier(target, 1e-5, q, steps, before)

    def spent(noise_multiplier: float) -> float:
        training = PoissonSampledGaussian(noise_multiplier=noise_multiplier, sampling_probability=q, steps=steps)
        return epsilon((*before, training), 1e-5)

    assert spent(z) <= target < spent(0.998 * z)


def test_earlier_events_count_towards_target() -> None:
    spent = (PoissonSampledGaussian(noise_multiplier=1.0, sampling_probability=0.05, steps=200),)
    with pytest.raises(ConfigError, match=r"is unreachable: up to 5 is already spent"):
        find_noise_multiplier(3.0, 1e-5, 0.05, 200, spent)
    with pytest.raises(ConfigError, match="expected a positive number"):
        find_noise_multiplier(0.0, 1e-5, 0.05, 200)


@pytest.mark.middle
@pytest.mark.parametrize(
    ("target", "q", "steps", "before", "released"),
    [
        (8.0, 0.1, 120, (), 0.9804309082031246),
        (8.0, 0.4, 120, (Gaussian(noise_multiplier=2.0),), 2.8863427734375),
        (8.0, 1.0, 1, (), 0.6006980895996095),
    ],
)
def test_a_resumed_run_keeps_the_noise_that_0_6_0_chose(target, q, steps, before, released):
    assert find_noise_multiplier(target, 1e-5, q, steps, before) == released


@pytest.mark.parametrize(("target", "delta", "q", "steps"), [(0.02, 1e-6, 0.001, 10_000), (5.0, 1e-15, 0.01, 1000)])
def test_a_run_meets_its_target_where_renyi_is_the_smaller_bound(
    target: float, delta: float, q: float, steps: int
) -> None:
    z = find_noise_multiplier(target, delta, q, steps)
    round = PoissonSampledGaussian(noise_multiplier=z, sampling_probability=q, steps=steps // 10)
    loss = compute_privacy_loss([round] * 10, delta)
    assert loss.accountant == "rdp"
    assert 0.99 * target < loss.epsilon == epsilon([round] * 10, delta, "rdp") <= target
    assert rounds_left((), (round,), target, delta) == 10


@pytest.mark.middle
def test_a_large_budget_needs_few_compositions(monkeypatch):
    compute, calls = accountant.pld_epsilon, []
    monkeypatch.setattr(accountant, "pld_epsilon", lambda *arguments: calls.append(1) or compute(*arguments))
    round = PoissonSampledGaussian(noise_multiplier=3.1, sampling_probability=0.05, steps=20)
    left = rounds_left((round,), (round,), 100.0, 1e-5)
    assert len(calls) <= 8
    assert epsilon([round] * (left + 1), 1e-5) <= 100 < epsilon([round] * (left + 2), 1e-5)
