"""Shared noise in a masking session: the noise that remains unknown, the sensitivity, and what a site refuses."""

import math
from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import ConfigError, InvalidUpdate
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.crypto.prg import Ring
from foedus.privacy.secagg.parameters.descriptor import GRADIENT_SUM, Noise
from foedus.privacy.secagg.parameters.shared_noise import (
    SHARE_DEVIATION,
    ClippedSum,
    decode_gradient_mean,
    encode_clipped_sum,
)
from foedus.privacy.secrets import Secret
from masked_sessions import federation, local, server, session
from scipy import stats

SEED = Secret(bytes(32))
SHARED = {"rule": GRADIENT_SUM, "ring": Ring.W64, "clip_norm": 1.0, "scale": 1.0}


def make_sum(sum_D, *, clip_norm=2.0, noise_multiplier=3.0, batch_size=50, num_examples=50):
    return ClippedSum(
        sum_D=np.asarray(sum_D, np.float32),
        clip_norm=clip_norm,
        noise_multiplier=noise_multiplier,
        batch_size=batch_size,
        num_examples=num_examples,
    )


def encode(described, clipped, seed=SEED):
    return encode_clipped_sum(described, clipped, seed).view(np.int64)


def open_session(made, described, sums, *, absent=()):
    talk = server(made, described)
    talk.updates = dict(zip(described.participants, sums, strict=True))
    talk.offer(known=local(described, shares_noise=described.shares_noise))
    talk.send()
    talk.send()
    talk.mask(absent)
    return talk


def test_a_sum_with_dropouts_is_the_mean_over_the_examples_of_the_survivors():
    made, sizes, d = federation(7), (10, 20, 40, 80, 160, 320, 640), 20_000
    described = session(made, **SHARED, num_coordinates=d, colluders=2, min_survivors=6)
    sums = [make_sum(np.full(d, size * size / 1e5), batch_size=size, num_examples=size) for size in sizes]
    talk = open_session(made, described, sums, absent=made.ids[-1:])
    talk.send(made.ids[-1:])
    talk.send(made.ids[-1:])
    mean = decode_gradient_mean(talk.result().sum_D, 6, d)
    total = sum(sizes[:-1])
    deviation = 3.0 * math.sqrt(6 / 4) / total  # four honest survivors already have the whole noise
    error_D = mean.mean_D - sum(size * size / 1e5 for size in sizes[:-1]) / 2.0 / total
    assert (mean.num_examples, mean.deviation) == (total, pytest.approx(deviation, rel=1e-4))
    assert abs(error_D.mean()) < 6 * deviation / math.sqrt(d)
    assert error_D.std() == pytest.approx(deviation, rel=6 / math.sqrt(2 * d))


def test_a_share_is_gaussian_down_to_its_lowest_bits():
    described = session(federation(5), **SHARED, num_coordinates=100_000)
    noise_D = encode(described, make_sum(np.zeros(100_000)))[:-3]
    assert stats.kstest(noise_D / SHARE_DEVIATION, "norm").pvalue > 1e-4
    for shift in (0, 8, 16):  # a missing or repeated level would leave gaps in one of the bytes
        assert stats.chisquare(np.bincount((noise_D >> shift) & 255, minlength=256)).pvalue > 1e-4


@pytest.mark.parametrize("noise_multiplier", [0.5, 20.0, 50_000.0])
def test_one_example_moves_the_rounded_sum_by_at_most_the_honest_noise_over_the_multiplier(noise_multiplier):
    d, clip_norm = 10_000, 0.3
    described = session(federation(10), **SHARED, num_coordinates=d, min_survivors=8)
    sensitivity = SHARE_DEVIATION * math.sqrt(8 - 2) / noise_multiplier

    def encode_constant(value):
        clipped = make_sum(np.full(d, value), clip_norm=clip_norm, noise_multiplier=noise_multiplier)
        return encode(described, clipped)

    # Equal coordinates all round in the same direction, which is the worst case. The seed fixes the noise.
    shifts = []
    for others in np.linspace(0, clip_norm / 100, 5):
        difference_W = encode_constant(others + clip_norm / 100) - encode_constant(others)
        assert not difference_W[-3:].any()
        shifts.append(np.linalg.norm(difference_W))
    assert 0.95 * sensitivity < max(shifts) <= sensitivity * (1 + 1e-6)


def test_statistics_have_their_own_noise_and_weight():
    d, described = 10_000, session(federation(5), **SHARED, num_coordinates=20_000)
    statistics = make_sum(np.full(d, 4.0), clip_norm=1.0, noise_multiplier=0.5, batch_size=40)
    clipped = replace(make_sum(np.full(d, 20.0), batch_size=10), statistics=statistics)
    total_W = sum(encode(described, clipped, Secret(bytes([site]) * 32)) for site in range(5))
    gradients = decode_gradient_mean(total_W, 5, d)
    for mean, expected, deviation in ((gradients, 1.0, 3.0 / 50), (gradients.statistics, 0.1, 0.5 / 200)):
        assert mean.mean_D.mean() == pytest.approx(expected, rel=0.005)
        assert (mean.mean_D.std(), mean.deviation) == pytest.approx(2 * (deviation * math.sqrt(5 / 4),), rel=0.04)


def test_no_parameter_of_a_session_or_an_assignment_changes_a_share():
    made, d = federation(10), 20_000
    for changes, terms in (
        ({"min_survivors": 10, "colluders": 2}, {"noise_multiplier": 1e-3, "clip_norm": 1e-6}),
        ({"scale": 2.0**30, "clip_norm": 1e-6}, {"noise_multiplier": 100.0, "batch_size": 1}),
    ):
        described = session(made, **SHARED | changes, num_coordinates=d)
        assert encode(described, make_sum(np.zeros(d), **terms))[:-3].std() == pytest.approx(SHARE_DEVIATION, rel=0.03)


@pytest.mark.parametrize(("noise_multiplier", "message"), [(1e-9, "could overflow"), (1e8, "too large")])
def test_a_multiplier_outside_the_range_of_the_integers_is_refused(noise_multiplier, message):
    with pytest.raises(ConfigError, match=message):
        encode(session(federation(5), **SHARED), make_sum(np.zeros(40), noise_multiplier=noise_multiplier))


def test_a_clipped_sum_enters_only_a_session_with_shared_noise_and_nothing_else_does():
    made = federation(5)
    for described, update in (
        (session(made), make_sum(np.zeros(40))),
        (session(made, **SHARED), np.zeros(40, np.float32)),
    ):
        with pytest.raises(InvalidUpdate, match="disagree on whether the noise is shared"):
            open_session(made, described, [update] * 5)


@pytest.mark.parametrize("shares_noise", [False, True])
def test_a_site_joins_only_the_kind_of_session_that_it_was_assigned(shares_noise):
    made = federation(5)
    described = session(made) if shares_noise else session(made, **SHARED)
    talk = server(made, described)
    talk.offer(known=local(described, shares_noise=shares_noise))
    assert all("disagree on whether the noise is shared" in site.refusal.reason for site in talk.sites.values())


@pytest.mark.parametrize(
    ("changes", "policy", "message"),
    [
        ({"colluders": 0}, SumPolicy(), "this site expects 1 of 5"),
        ({}, SumPolicy(min_noise_multiplier=1.0), "this site expects at least 1"),  # it is not site-level noise
    ],
)
def test_the_limits_of_a_site_apply(changes, policy, message):
    made = federation(5)
    described = session(made, **SHARED, **changes)
    talk = server(made, described, policy=policy)
    talk.offer(known=local(described, shares_noise=True))
    assert all(message in site.refusal.reason for site in talk.sites.values())


@pytest.mark.parametrize(
    "changes",
    [
        {"ring": Ring.W32},
        {"weighted": True},
        {"staleness": (1024,) * 5},
        {"noise": Noise.SKELLAM, "noise_multiplier": 1.0},
    ],
)
def test_a_descriptor_cannot_combine_shared_noise_with_another_encoding(changes):
    with pytest.raises(ConfigError, match="shared noise needs one masked sum"):
        replace(session(federation(5), **SHARED), **changes)


def test_an_invalid_sum_of_weights_is_refused():
    with pytest.raises(InvalidUpdate, match="weights is out of range"):
        decode_gradient_mean(np.array([3, -7, 0, 100]), 5, 1)
