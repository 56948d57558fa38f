"""The guarantee of a person at several sites, against the exact loss of the mechanism that the sites run together."""

import math
import re
from itertools import product

import numpy as np
import pytest
from dp_accounting.pld import privacy_loss_distribution as pld
from foedus.extensions.no_code.plan import TabularPlan
from foedus.extensions.no_code.preprocessing import Numeric, Preprocessing
from foedus.extensions.no_code.recipe import build_run, compute_total_epsilon
from foedus.extensions.no_code.statistics import Statistics
from foedus.privacy.accounting.several_sites import bound_several_sites
from foedus.privacy.events import SkellamSum
from foedus.privacy.guarantee import Guarantee
from foedus.server.api.privacy import describe_privacy
from plain_runs import plain_plan
from scipy.optimize import brentq
from scipy.stats import norm

DELTA, HONEST = 1e-5, 4


def gaussian_epsilon(shift):
    """Balle and Wang 2018, theorem 8."""

    def excess(epsilon):
        return norm.cdf(shift / 2 - epsilon / shift) - np.exp(epsilon + norm.logcdf(-shift / 2 - epsilon / shift))

    return brentq(lambda epsilon: excess(epsilon) - DELTA, 0, 1e4)


def find_shift(epsilon):
    return brentq(lambda shift: gaussian_epsilon(shift) - epsilon, 0.01, 20)


def integrate_delta(sites, epsilon):
    """Return δ of one step in which each (multiplier, rate) site may sample the person, under one shared noise."""
    x, with_person = np.linspace(-15, 40, 55_001), 0
    for drawn in product((0, 1), repeat=len(sites)):
        chance = math.prod(rate if one else 1 - rate for one, (_, rate) in zip(drawn, sites, strict=True))
        with_person += chance * norm.pdf(x - sum(one / z for one, (z, _) in zip(drawn, sites, strict=True)))
    pairs = (with_person, norm.pdf(x)), (norm.pdf(x), with_person)
    return max(np.maximum(p - math.exp(epsilon) * q, 0).sum() * (x[1] - x[0]) for p, q in pairs)


def make_guarantee(epsilon, unmasked, unit="person"):
    keys = {"held_out_epsilon": None, "delta": DELTA, "disjoint": True, "unit": unit, "colluders": 1}
    return Guarantee(training_epsilon=epsilon, unmasked_epsilon=unmasked, **keys)


def report(multiplier, rate):
    def find_epsilon(z):
        loss = pld.from_gaussian_mechanism(z, sampling_prob=rate, value_discretization_interval=0.01)
        return loss.get_epsilon_for_delta(DELTA)

    return make_guarantee(find_epsilon(multiplier), find_epsilon(multiplier / HONEST**0.5))


@pytest.mark.parametrize(
    "sites",
    [[(0.6, 1.0)] * 3, [(4.0, 1.0)] * 3, [(0.7, 0.02), (1.0, 0.3), (2.0, 1.0)], [(1.0, 0.01), (1.2, 0.05), (2.0, 0.2)]],
)
def test_bound_for_several_sites_covers_the_exact_loss(sites):
    guarantees = [report(*site) for site in sites]
    for chosen in (sites[:2], sites[1:], sites):
        epsilon, delta = bound_several_sites(guarantees, len(chosen))
        assert integrate_delta(chosen, epsilon) <= delta <= 120 * DELTA


def test_the_sum_of_the_epsilons_is_no_bound():
    assert integrate_delta([(0.6, 1.0)] * 3, 3 * report(0.6, 1.0).training_epsilon) > 100 * DELTA


@pytest.mark.parametrize(("one", "two", "three"), [(1, 2.2, 3.5), (2, 4.4, 7.1), (4, 9.1, 15.1), (8, 19.2, 33.1)])
def test_figures_of_the_guide(one, two, three):
    assert [math.ceil(10 * gaussian_epsilon(k * find_shift(one))) / 10 for k in (2, 3)] == [two, three]


def test_statement_bounds_a_person_at_two_and_three_sites():
    privacy = {"unit": "example", "noise": "shared", "target_epsilon": 8, "clip_norm": 1}
    keys = {"name": "p", "task": "t", "rounds": 1, "protection": "masks", "training": {"steps": 1}, "privacy": privacy}
    plan, shift = plain_plan(**keys).model_dump(mode="json"), find_shift(8)
    sites = dict.fromkeys("abcde", make_guarantee(8, gaussian_epsilon(shift * HONEST**0.5)))
    found = re.search(r"two sites has at most ε = (\S+) .* three sites ε = (\S+)", describe_privacy(plan, [], sites))
    assert float(found[1]) > gaussian_epsilon(2 * shift) > 2 * 8
    assert float(found[2]) > gaussian_epsilon(3 * shift) > 3 * 8
    for incomplete in ({}, sites | {"e": None}):
        assert "at several sites can have more than the sum" in describe_privacy(plan, [], incomplete)


def test_tabular_statement_adds_the_sensitivities_of_shared_statistics():
    tabular = {"target": "y", "features": ["x"], "model": "linear"}
    target, feature = (Numeric(column=name, centre=0, scale=1) for name in "yx")
    event = SkellamSum(l2_sensitivity=1e3, l1_sensitivity=1e3, variance=4e6)
    statistics = Statistics(Preprocessing(features=[feature], target=target), 1500, 3, (event,), ())
    plan, _ = build_run(TabularPlan(name="t", tabular=tabular, privacy={"target_epsilon": 3}), statistics)
    evaluation = 1 / plan.evaluation.privacy.noise_multiplier
    exact = gaussian_epsilon(math.sqrt((2 * 0.5) ** 2 + 2 * evaluation**2))
    assert exact <= compute_total_epsilon(plan, statistics, 2) <= 1.1 * exact
