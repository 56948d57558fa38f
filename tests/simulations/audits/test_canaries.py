"""Canary audit of DP-SGD: the empirical ε is below the accounted ε, and above it when the mechanism is faulty.

Canary inclusion and noise are seeded, so every run is identical.
"""

from __future__ import annotations

from dataclasses import replace
from fractions import Fraction

import pytest
from foedus.client_sdk.dpsgd.mechanism import GaussianNoise
from foedus.client_sdk.task import DpSgdParameters
from foedus.errors import ConfigError
from foedus.plan import ExamplePrivacy, LocalTraining, Plan
from foedus.privacy.accounting.accountant import epsilon
from foedus.simulations.audits.canaries import (
    CANARIES,
    Audit,
    make_audit_terms,
    make_default_terms,
    make_plan_terms,
    run_audit,
)


def seeded(charged: DpSgdParameters, done: DpSgdParameters | None = None) -> Audit:
    return run_audit(charged, done, seed=1, noise=GaussianNoise(b"the same noise in every run here"))


def test_lower_bound_is_nontrivial_and_below_accounted_epsilon() -> None:
    audit = seeded(make_default_terms())
    assert 1.0 < audit.lower_bound < audit.charged < 2.6


def test_half_the_noise_is_noticed() -> None:
    terms = make_default_terms()
    audit = seeded(terms, replace(terms, noise_multiplier=terms.noise_multiplier / 2))
    assert audit.lower_bound > audit.charged


def test_full_batches_accounted_as_sampled_are_detected() -> None:
    every = make_audit_terms(ExamplePrivacy(noise_multiplier=5.0), 5.0, Fraction(1), 10)
    audit = seeded(replace(every, batch_size=every.num_examples // 10), every)
    assert audit.lower_bound > audit.charged


def test_poisson_sampling_stays_below_accounted_epsilon() -> None:
    """The draws are the system's: the bound would have to double to fail here, by hundreds of lucky guesses."""
    audit = seeded(make_audit_terms(ExamplePrivacy(noise_multiplier=1.0), 1.0, Fraction(1, 10), 40))
    assert 0.5 < audit.lower_bound < audit.charged


def plan(**changes: object) -> Plan:
    privacy = ExamplePrivacy(noise_multiplier=1.5, clip_norm=0.3)
    values = {"name": "p", "task": "t", "rounds": 4, "training": LocalTraining(epochs=1, batch_size=30)}
    return Plan.model_validate(values | {"privacy": privacy} | changes)


def test_a_plan_s_own_steps_are_audited() -> None:
    terms = make_plan_terms(plan(), 700)
    assert terms.sampling_probability == pytest.approx(30 / 700)
    assert terms.num_examples >= CANARIES
    assert (terms.steps, terms.noise_multiplier, terms.privacy.clip_norm) == (4 * 24, 1.5, 0.3)


def test_of_a_long_run_so_many_steps_are_audited_as_guesses_can_tell() -> None:
    terms = make_plan_terms(plan(rounds=1000), 700)
    assert 100 < terms.steps < 1000
    assert 2.5 < epsilon(terms.events, 1e-5, "rdp") <= 3.6


def test_a_plan_without_dp_sgd_is_refused() -> None:
    with pytest.raises(ConfigError, match="no DP-SGD to audit"):
        make_plan_terms(plan(privacy=None), 700)
