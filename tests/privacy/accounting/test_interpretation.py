"""The bounds on an attacker, against the privacy loss distributions of dp-accounting."""

import dp_accounting
import numpy as np
import pytest
from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism
from foedus.privacy.accounting.interpretation import bound_replacement, bound_true_positive_rate
from scipy.optimize import minimize_scalar
from scipy.stats import norm

FALSE_ALARMS = 0.01


@pytest.mark.parametrize(("epsilon", "delta"), [(8, 1e-5), (1, 1e-5), (3, 1e-8), (20, 1e-6)])
def test_bounds_are_exact_for_full_batches(epsilon, delta):
    sigma = dp_accounting.get_sigma_gaussian(epsilon, delta)
    found = norm(1, sigma).sf(norm(0, sigma).isf(FALSE_ALARMS))
    assert bound_true_positive_rate(epsilon, delta, FALSE_ALARMS, is_gaussian=True) == pytest.approx(found)
    replaced, replaced_delta = bound_replacement(epsilon, delta, is_gaussian=True)
    assert replaced == pytest.approx(dp_accounting.get_epsilon_gaussian(sigma / 2, replaced_delta))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sigma", "rate", "steps"), [(2.0, 0.5, 40), (1.0, 0.05, 500), (0.6, 0.01, 20), (9.0, 0.2, 60)]
)
def test_bounds_hold_under_poisson_sampling(sigma, rate, steps):
    def compose(**options):
        step = from_gaussian_mechanism(sigma, sampling_prob=rate, value_discretization_interval=2e-3, **options)
        return step.self_compose(steps)

    blanked = compose()
    changed = compose(neighboring_relation=dp_accounting.NeighboringRelation.REPLACE_ONE)

    def limit_attack(epsilon):
        return np.exp(epsilon) * FALSE_ALARMS + blanked.get_delta_for_epsilon(epsilon)

    best_attack = minimize_scalar(limit_attack, bounds=(0, 5), method="bounded").fun
    for delta in (1e-3, 1e-5, 1e-7):
        epsilon = blanked.get_epsilon_for_delta(delta)
        assert best_attack <= bound_true_positive_rate(epsilon, delta, FALSE_ALARMS, is_gaussian=True)
        replaced, replaced_delta = bound_replacement(epsilon, delta, is_gaussian=True)
        assert changed.get_epsilon_for_delta(replaced_delta) <= replaced


def test_a_large_delta_leaves_only_the_general_bound():
    """A step that samples a tenth of the records and adds almost no noise has δ = 0.1 at every ε."""
    found = 0.1 + 0.9 * FALSE_ALARMS
    assert found <= bound_true_positive_rate(0.1, 0.1, FALSE_ALARMS, is_gaussian=True) < 0.12
