"""What is left of a budget, checked with dp-accounting."""

import pytest
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent, get_sigma_gaussian
from dp_accounting.pld import PLDAccountant
from foedus.privacy.accounting import accountant
from foedus.privacy.accounting.remainder import find_remainder
from foedus.privacy.events import NoiselessRelease, PoissonSampledGaussian


def train(noise):
    return [PoissonSampledGaussian(noise_multiplier=noise, sampling_probability=0.53, steps=60)]


@pytest.mark.parametrize("count", [1, 3])
def test_the_remainder_fits_and_a_tenth_more_does_not(count):
    def total(epsilon):
        reference = PLDAccountant(value_discretization_interval=1e-2)
        reference.compose(PoissonSampledDpEvent(0.53, GaussianDpEvent(4.5)), 60)
        return reference.compose(GaussianDpEvent(get_sigma_gaussian(epsilon, 1e-5)), count).get_epsilon(1e-5)

    left = find_remainder(train(4.5), 8, 1e-5, count)
    assert total(left) <= 8 < total(1.1 * left)


@pytest.mark.parametrize(("before", "expected"), [([NoiselessRelease()], 0), (train(2.596), 1), (train(4.5), 2)])
def test_the_accountant_is_not_searched(monkeypatch, before, expected):
    monkeypatch.setattr(accountant, "_remembered", {})
    compute, calls = accountant.pld_epsilon, []
    monkeypatch.setattr(accountant, "pld_epsilon", lambda *arguments: calls.append(1) or compute(*arguments))
    find_remainder(before, 8, 1e-5)
    assert len(calls) == expected
