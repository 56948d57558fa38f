"""The sensitivity, noise and encoding of protected evaluation."""

import math

import numpy as np
import pytest
from dp_accounting import get_sigma_gaussian
from foedus.errors import TaskFailed
from foedus.plan import Evaluation, EvaluationPrivacy
from foedus.privacy.evaluation import calibrate, decode_metrics, encode_metrics, release_metrics, sum_clipped
from foedus.privacy.events import Gaussian
from hypothesis import given
from hypothesis import strategies as st

PRIVACY = EvaluationPrivacy(bounds={"accuracy": (0, 1), "loss": (-1, 5)}, target_epsilon=2)
VALUES = st.floats() | st.floats(-1, 5) | st.sampled_from([None, "text", 10**400])
EXAMPLES = st.fixed_dictionaries({"accuracy": VALUES}, optional={"loss": VALUES})


def release_means(examples, privacy, event):
    released = release_metrics(examples, privacy, event)
    return released.num_examples, released.metrics


@given(st.lists(EXAMPLES), EXAMPLES)
def test_any_example_moves_the_sums_by_at_most_the_sensitivity(examples, added):
    moved = np.linalg.norm(sum_clipped([added, *examples], PRIVACY) - sum_clipped(examples, PRIVACY))
    assert 1 <= moved <= math.sqrt(3) + 1e-9


@pytest.mark.parametrize(("every", "rounds", "releases"), [(1, 10, 10), (3, 10, 4), (50, 10, 1)])
def test_noise_matches_dp_accounting(every, rounds, releases):
    evaluation = Evaluation(every=every, privacy=PRIVACY)
    assert sum(evaluation.due(number, rounds) for number in range(1, rounds + 1)) == releases
    expected = get_sigma_gaussian(2, 1e-5) * math.sqrt(releases)
    assert expected <= calibrate(evaluation, rounds).noise_multiplier <= 1.002 * expected


def test_count_and_clipped_sums_have_the_charged_noise():
    examples = [{"accuracy": 0.75, "loss": 1e9}] * 10 + [{"accuracy": 0.75, "loss": 2}] * 190
    draws = [release_means(examples, PRIVACY, Gaussian(noise_multiplier=3)) for _ in range(1500)]
    sums = np.array([(n, n * (2 * means["accuracy"] - 1), n * (means["loss"] - 2) / 3) for n, means in draws])
    np.testing.assert_allclose(sums.mean(0), [200, 100, 10], atol=0.7)
    np.testing.assert_allclose(np.cov(sums.T), 27 * np.diag([1, 1.04, 1.04]), atol=5)


def test_a_metric_that_examples_lack_costs_only_itself():
    count, means = release_means([{"loss": 1}] * 1000, PRIVACY, Gaussian(noise_multiplier=1))
    assert count == pytest.approx(1000, abs=10)
    assert means == pytest.approx({"loss": 1}, abs=0.05)


def test_a_rarely_missing_metric_is_averaged_over_the_examples_that_have_it():
    examples = [{"accuracy": 1, "loss": 4}] * 9600 + [{"accuracy": 0, "loss": math.nan}] * 400
    _, means = release_means(examples, PRIVACY, Gaussian(noise_multiplier=1))
    assert means == pytest.approx({"accuracy": 0.96, "loss": 4}, abs=0.005)


@pytest.mark.parametrize("size", [1e-9, 1, -3e9])
def test_pooled_means_equal_weighted_means(size):
    counts, values, names = [1, 1100, 10**7], size * np.array([0.9, 0.219, 0.4]), ["auc", "loss", "typo"]
    rows = [encode_metrics(n, {"loss": value}, names) for n, value in zip(counts, values, strict=True)]
    pooled = decode_metrics(sum(rows) + encode_metrics(5, {"auc": 0.5}, names), names)
    assert pooled == pytest.approx({"auc": 0.5, "loss": np.average(values, weights=counts)}, rel=1e-9, abs=0)


def test_a_total_that_would_wrap_does_not_count():
    names = ["auc", "loss"]
    total = encode_metrics(100, {"auc": 0.5, "loss": 1e308}, names) + encode_metrics(100, {"auc": 1, "loss": 2}, names)
    assert decode_metrics(total, names) == {"auc": 0.75, "loss": 2}


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ({"metric": "auc", "privacy": PRIVACY}, "auc"),
        ({"metrics": ["auc"]}, "masks"),
        ({"privacy": {"bounds": {"loss": [1, 1]}, "target_epsilon": 1}}, "low < high"),
        ({"privacy": {"bounds": {"loss": [0, 1]}}}, "target_epsilon"),
    ],
)
def test_invalid_settings_name_the_cause(settings, named):
    with pytest.raises(ValueError, match=named):
        Evaluation(**settings)


def test_skipping_a_class_of_examples_is_an_error_but_a_few_are_tolerated():
    valid, undefined = {"accuracy": 1, "loss": 0}, {"loss": math.nan}
    event = Gaussian(noise_multiplier=1)
    assert release_means([valid] * 980 + [undefined] * 20, PRIVACY, event)[0] == pytest.approx(980, abs=10)
    with pytest.raises(TaskFailed, match="5%"):
        release_means([valid] * 600 + [undefined] * 400, PRIVACY, event)
