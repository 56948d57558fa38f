"""Privacy accountants match reference libraries, compose monotonically over rounds and reject invalid input."""

from __future__ import annotations

import json
import math
import random
import subprocess
import sys
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from foedus.errors import ConfigError
from foedus.privacy.accounting.accountant import compute_privacy_loss, epsilon
from foedus.privacy.accounting.discretisation import discretise_step
from foedus.privacy.accounting.distribution import compose, find_epsilon
from foedus.privacy.accounting.pld import COARSE, FINE, pld_epsilon
from foedus.privacy.accounting.renyi import ORDERS, divergence, sampled_divergence
from foedus.privacy.events import (
    Event,
    FixedSizeGaussian,
    Gaussian,
    MatrixGaussian,
    NoiselessRelease,
    PoissonSampledGaussian,
    SkellamSum,
    self_compose,
)
from hypothesis import given, settings
from hypothesis import strategies as st

HERE = Path(__file__).parent
VECTORS = json.loads((HERE / "accounting.json").read_text())
FEDERATED = json.loads((HERE / "federated.json").read_text())
DELTA = 1e-5


def dp_sgd(z: float, q: float, steps: int) -> PoissonSampledGaussian:
    return PoissonSampledGaussian(noise_multiplier=z, sampling_probability=q, steps=steps)


def history(case: dict[str, Any]) -> list[Event]:
    return [dp_sgd(row["sigma"], row["q"], row["steps"]) for row in case["history"]]


@pytest.mark.parametrize("case", VECTORS["cases"], ids=lambda case: case["name"])
def test_every_vector(case: dict[str, Any]) -> None:
    events, delta = history(case), case["delta"]
    exact, bound = epsilon(events, delta), epsilon(events, delta, "rdp")
    assert exact == pytest.approx(case["dpacc_pld"]["epsilon"], abs=1e-3)
    assert exact - 1e-3 < case["opacus_prv"]["epsilon"] < exact + VECTORS["tolerance"]["prv_vs_pld"]
    for library in ("opacus_rdp", "dpacc_rdp"):
        assert abs(bound - case[library]["epsilon"]) < VECTORS["tolerance"]["rdp_vs_rdp"]
    assert exact <= bound
    if case["analytic_gaussian"]:
        assert exact == pytest.approx(case["analytic_gaussian"], abs=1e-4)
    if case["opacus_gdp"] and case["name"] in ("a_small_q", "c_low_noise", "g_tiny_q"):
        assert exact > case["opacus_gdp"]["epsilon"] + 0.1  # why it is not offered


def test_rounds_at_a_site_add_up_as_steps() -> None:
    known = FEDERATED["site_sample_level"]
    rounds = [dp_sgd(1.0, 0.01, 50)] * 20
    assert epsilon(rounds, DELTA) == pytest.approx(known["right_total_pld"], abs=2e-3)
    assert epsilon(rounds, DELTA, "rdp") == pytest.approx(known["right_total_rdp"], abs=2e-3)
    assert epsilon(rounds[-1:], DELTA) == pytest.approx(known["wrong_last_round_only"], abs=2e-3)


def test_sites_as_what_is_protected() -> None:
    known = FEDERATED["client_level_dp_fedavg"]
    drawn = [dp_sgd(1.0, 0.05, 1)] * 200
    assert epsilon(drawn, DELTA) == pytest.approx(known["poisson_pld"], abs=2e-3)
    assert epsilon(drawn, DELTA, "rdp") == pytest.approx(known["poisson_rdp"], abs=2e-3)
    fixed = FixedSizeGaussian(noise_multiplier=1.0, batch_size=50, population=1000, steps=200)
    assert epsilon([fixed], DELTA) == pytest.approx(known["fixed_size_replace_rdp"], abs=1e-3)
    everybody = Gaussian(noise_multiplier=1.0, releases=200)
    assert epsilon([everybody], DELTA) == pytest.approx(known["no_amplification"], abs=0.02)


def test_noise_that_left_with_a_site_is_missing_from_the_price() -> None:
    for row in FEDERATED["distributed_noise_dropout"]:
        z = math.sqrt((row["cohort"] - row["dropped"]) / row["cohort"])
        assert epsilon([Gaussian(noise_multiplier=z)], DELTA) == pytest.approx(row["epsilon_one_round"], abs=1e-3)


def test_correlated_noise_is_one_gaussian() -> None:
    for row in FEDERATED["matrix_mechanisms"]:
        toeplitz = MatrixGaussian(noise_multiplier=2.0, sensitivity=row["sqrt_toeplitz_sensitivity"])
        known = row["epsilon_sigma2_delta1e-5_single_participation_sqrt"]
        assert epsilon([toeplitz], DELTA) == pytest.approx(known, abs=1e-3)
        tree = MatrixGaussian(noise_multiplier=2.0, sensitivity=row["tree_sensitivity"])
        known = row["epsilon_tree_dp_accounting_sigma2"]
        assert epsilon([tree], DELTA, "rdp") == pytest.approx(known, rel=2e-3)


def test_the_step_of_dp_sgd_is_the_integral_itself() -> None:
    """Worked out with 40 digits by mpmath."""
    for z, q, order, known in (
        (5, 0.3, 1.1, 0.002001030692885203),
        (1, 0.01, 1.9, 0.0001628081781217639),
        (0.3, 0.01, 1.5, 0.10945248171067593),
        (5, 0.3, 3.3, 0.0061175496912123095),
    ):
        assert sampled_divergence(z, q, (order,))[0] == pytest.approx(known, rel=1e-9)


def test_batches_of_one_size_are_priced_as_dp_accounting_does() -> None:
    dp_event = pytest.importorskip("dp_accounting").dp_event
    from dp_accounting import NeighboringRelation
    from dp_accounting.rdp import RdpAccountant

    theirs = RdpAccountant(orders=ORDERS[::9], neighboring_relation=NeighboringRelation.REPLACE_ONE)
    theirs.compose(dp_event.SampledWithoutReplacementDpEvent(1000, 30, dp_event.GaussianDpEvent(0.8)))
    ours = divergence(FixedSizeGaussian(noise_multiplier=0.8, batch_size=30, population=1000, steps=1))
    assert ours[::9] == pytest.approx(theirs.rdp, rel=1e-9)


EVENTS = st.one_of(
    st.builds(
        dp_sgd,
        st.floats(0.5, 8),
        st.sampled_from((0.001, 0.02, 0.3, 1.0)),
        st.integers(1, 300),
    ),
    st.builds(Gaussian, noise_multiplier=st.floats(0.7, 9), releases=st.integers(1, 4)),
    st.builds(MatrixGaussian, noise_multiplier=st.floats(1, 9), sensitivity=st.floats(0.5, 2)),
    st.just(SkellamSum(l2_sensitivity=8.0, l1_sensitivity=64.0, variance=900.0)),
    st.just(NoiselessRelease()),
)


@settings(max_examples=12, deadline=None)
@given(st.lists(EVENTS, min_size=1, max_size=4), st.randoms())
def test_a_price_never_falls_and_knows_no_order(events: list[Event], draw: Any) -> None:
    costs = [epsilon(events[:number], DELTA) for number in range(len(events) + 1)]
    assert costs[0] == 0
    assert all(after >= before - 1e-9 for before, after in pairwise(costs))
    draw.shuffle(events)
    assert epsilon(events, DELTA) == pytest.approx(costs[-1], rel=1e-9)


@settings(max_examples=30, deadline=None)
@given(EVENTS, st.integers(1, 5))
def test_one_event_costs_what_so_many_like_it_do(event: Event, times: int) -> None:
    assert epsilon([self_compose(event, times)], DELTA, "rdp") == pytest.approx(epsilon([event] * times, DELTA, "rdp"))


def test_privacy_loss_states_its_assumptions() -> None:
    assert str(compute_privacy_loss([dp_sgd(1.0, 0.01, 1000)], DELTA)) == (
        "ε = 1.828 at δ = 1e-05, by privacy loss distributions; neighbours: zero out one; assumes secret Poisson "
        "sampling in every step"
    )
    skellam = SkellamSum(l2_sensitivity=8.0, l1_sensitivity=64.0, variance=900.0)
    mixed = compute_privacy_loss([skellam, dp_sgd(1.0, 0.01, 10)], DELTA)
    assert mixed.accountant == "rdp"
    assert compute_privacy_loss([Gaussian(noise_multiplier=1.0)], DELTA).sampling == "no amplification by sampling"
    assert compute_privacy_loss([NoiselessRelease()], DELTA).epsilon == math.inf


@pytest.mark.no_fork
def test_the_tight_bound_needs_neither_scipy_nor_dp_accounting():
    code = (
        "import sys; sys.modules.update(scipy=None, dp_accounting=None); from foedus.privacy import *;"
        "print(epsilon([PoissonSampledGaussian(noise_multiplier=1.0, sampling_probability=0.01, steps=1000)], 1e-5))"
    )
    found = float(subprocess.check_output([sys.executable, "-c", code]))
    assert found == epsilon([dp_sgd(1.0, 0.01, 1000)], DELTA) < 0.9 * epsilon([dp_sgd(1.0, 0.01, 1000)], DELTA, "rdp")


def test_invalid_accounting_requests_raise() -> None:
    fixed = FixedSizeGaussian(noise_multiplier=1.0, batch_size=5, population=10, steps=1)
    with pytest.raises(ConfigError, match="cannot compose events"):
        epsilon([fixed, Gaussian(noise_multiplier=1.0)], DELTA)
    with pytest.raises(ConfigError, match="can underestimate ε"):
        epsilon([], DELTA, "gdp")  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="expected pld or rdp"):
        epsilon([], DELTA, "moments")  # type: ignore[arg-type]
    for delta in (0.0, 1.0, math.nan):
        with pytest.raises(ConfigError, match="delta"):
            epsilon([fixed], delta)


@pytest.mark.parametrize(
    ("z", "q", "steps"),
    [
        (math.nan, 0.1, 1),
        (0.0, 0.1, 1),
        (-1.0, 0.1, 1),
        (math.inf, 0.1, 1),
        (1.0, 0.0, 1),
        (1.0, 1.5, 1),
        (1.0, math.nan, 1),
        (1.0, 0.1, 0),
        (1.0, 0.1, True),
    ],
)
def test_what_is_no_event(z: float, q: float, steps: int) -> None:
    with pytest.raises(ConfigError):
        dp_sgd(z, q, steps)
    with pytest.raises(ConfigError):
        FixedSizeGaussian(noise_multiplier=1.0, batch_size=11, population=10, steps=1)
    with pytest.raises(ConfigError):
        MatrixGaussian(noise_multiplier=1.0, sensitivity=0.0)


def test_hardly_any_noise_costs_much_and_no_memory() -> None:
    whole = Gaussian(noise_multiplier=1e-6)
    sampled = PoissonSampledGaussian(noise_multiplier=1e-6, sampling_probability=0.01, steps=1)
    assert 1e6 < epsilon([sampled], 1e-5) <= epsilon([whole], 1e-5)


@pytest.mark.middle
@pytest.mark.parametrize("seed", range(6))
def test_no_epsilon_is_below_that_of_dp_accounting(seed):
    from dp_accounting.pld.privacy_loss_distribution import from_gaussian_mechanism

    draw, events, reference = random.Random(seed), [], None
    for _ in range(1 + seed % 3):
        q, steps = 10 ** draw.uniform(-3, -0.3), round(10 ** draw.uniform(0, 4))
        events.append(dp_sgd(0.9 + draw.uniform(1.2, 4) * q * math.sqrt(steps), q, steps))
        step = from_gaussian_mechanism(events[-1].noise_multiplier, value_discretization_interval=FINE, sampling_prob=q)
        run = step.self_compose(steps)
        reference = run if reference is None else reference.compose(run)
    for delta in (0.5, 1e-3, 1e-5, 1e-8):
        expected = reference.get_epsilon_for_delta(delta)
        assert expected <= pld_epsilon(events, delta, FINE) <= expected * (1 + 1e-10 / delta + 1e-7)


@pytest.mark.parametrize(
    ("noise", "rate"), [(0.3, 1e-4), (0.6, 0.999), (1.0, 0.01), (4.0, 0.5), (300.0, 0.2), (0.5, 1.0), (2.0**20, 0.1)]
)
def test_each_direction_of_a_step_is_that_of_dp_accounting(noise, rate):
    from dp_accounting.pld.privacy_loss_mechanism import AdjacencyType, GaussianPrivacyLoss

    directions = AdjacencyType.REMOVE, AdjacencyType.ADD
    for step, direction in zip(discretise_step(noise, rate, COARSE), directions, strict=True):
        exact = GaussianPrivacyLoss(noise, sampling_prob=rate, adjacency_type=direction)
        loss_L = COARSE * (step.first + np.arange(len(step.mass_L)))
        for point in (*loss_L[:: 1 + len(loss_L) // 50], loss_L[-1], loss_L[-1] + 1):
            on_grid, between = (
                step.infinite_mass + step.mass_L @ -np.expm1(np.minimum(0, at - loss_L))
                for at in (point, point + COARSE / 2)
            )
            assert on_grid == pytest.approx(exact.get_delta_for_epsilon(point), rel=1e-7, abs=1e-20)
            assert between >= exact.get_delta_for_epsilon(point + COARSE / 2) * (1 - 1e-13) - 1e-25


@pytest.mark.parametrize(("noise", "rate"), [(4.0, 0.5), (0.8, 0.002)])
def test_an_epsilon_does_not_depend_on_earlier_compositions(noise, rate):
    def spend(steps):
        parts = [(discretise_step(9.0, 1.0, COARSE)[0], 1), (discretise_step(noise, rate, COARSE)[0], steps)]
        return find_epsilon(compose(parts, COARSE), DELTA, COARSE)

    counts = [400, 399, 30, 29, 3, 2, 1, 2, 30]
    for steps, warm in zip(counts, list(map(spend, counts)), strict=True):
        discretise_step.cache_clear()
        assert spend(steps) == warm
