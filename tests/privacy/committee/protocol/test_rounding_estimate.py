"""A result is within 1% of the rule on the unrounded updates in every tensor, or a notice names the tensor."""

import committee_task
import numpy as np
import pytest
from foedus.plan import AggregatorPlan
from foedus.server.monitoring.notice_sources.ranges import check_result
from local_committee import aggregate_locally, create_layout
from plain_runs import plain_plan
from weighted_rules import smoothed_median

N = 7
REFERENCES = {
    "trimmed-mean": committee_task.trimmed_mean,
    "median": lambda rows, f: np.median(rows, axis=0),
    "multi-krum": committee_task.multi_krum,
    "bulyan": committee_task.bulyan,
    "geometric-median": smoothed_median,
}


def run_round(name, tensors):
    """Return the result, the true relative error of each tensor, and the notices by code."""
    rule = AggregatorPlan(name=name, f=1, parameters={"smoothing": "auto"} if name == "geometric-median" else {})
    rows, sizes = np.hstack(tensors).astype(np.float32), [tensor.shape[1] for tensor in tensors]
    result, bounds = aggregate_locally(rule, rows, sizes), np.cumsum(sizes)[:-1]
    expected = REFERENCES[name](rows.astype(np.float64), 1)
    pairs = zip(np.split(result.update_D, bounds), np.split(expected, bounds), strict=True)
    errors = [np.linalg.norm(found - wanted) / (np.linalg.norm(wanted) or 1) for found, wanted in pairs]
    plan = plain_plan(name="n", task="t", rounds=1, training={"steps": 1}, aggregator=rule)
    return result, errors, {n.code: n for n in check_result(plan, create_layout(sizes), result.aggregate)}


def draw_uneven(rng):
    zipf = np.repeat(1 / np.arange(1, 1001) ** 1.5, 16)
    return [
        rng.normal(0, 1e-2, (N, 8000)),
        rng.normal(0, 1e-6, (N, 8000)),
        rng.normal(0, 1e-6, (N, 64)),
        np.zeros((N, 500)),
        rng.standard_cauchy((N, 16000)) * 1e-5,
        (rng.normal(0, 1, 16000) + rng.normal(0, 0.5, (N, 16000))) * zipf * 0.1,
    ]


@pytest.mark.slow
@pytest.mark.sample("trimmed-mean-0", "bulyan-0")
@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("name", REFERENCES)
def test_every_tensor_that_is_over_one_percent_off_is_reported(name, seed):
    result, errors, notices = run_round(name, draw_uneven(np.random.default_rng(seed)))
    estimates = {error.tensor: error.relative for error in result.aggregate.rounding}
    for tensor, error in enumerate(errors):
        if error > 0.01:
            assert tensor in estimates or tensor in result.ranges.coarse
        if tensor in estimates:
            assert error / 2 < estimates[tensor] < error * 2
    if errors[4] > 0.01:
        assert "trainable.4" in notices["committee_rounding"].text
        assert notices["committee_rounding"].level == "warning"


@pytest.mark.slow
@pytest.mark.sample("trimmed-mean")
@pytest.mark.parametrize("name", REFERENCES)
def test_ordinary_updates_raise_no_notice(name):
    rng = np.random.default_rng(0)

    def draw(size, scale, noise=rng.standard_normal):
        return scale * (noise(size) + noise((N, size))) * np.geomspace(0.5, 2, N)[:, None]

    used_rows = (rng.random(2000) < 0.005).repeat(32)
    tensors = [
        draw(20_000, 1e-3, lambda shape: rng.standard_t(3, shape)),
        draw(64_000, 1e-2) * used_rows,
        2e-4 * np.tanh(draw(5000, 2.0)),
        np.zeros((N, 5000)),
        *(draw(size, 1e-3) for size in (1, 2, 16, 64) * 20),
    ]
    _, errors, notices = run_round(name, tensors)
    assert max(errors[:4]) < 0.01
    assert notices == {}


def test_a_tiny_tensor_under_a_distance_rule_is_only_noted():
    rng = np.random.default_rng(0)
    _, errors, notices = run_round("multi-krum", [rng.normal(0, scale, (N, 5000)) for scale in (1, 1e-6)])
    assert errors[1] > 0.01
    assert {code: notice.level for code, notice in notices.items()} == {"committee_rounding_minor": "info"}


def test_values_that_are_all_rounded_to_zero_are_reported():
    rng = np.random.default_rng(0)
    spiked = rng.normal(0, 1e-3, (N, 200))
    spiked[0, 0] = spiked[1, 1] = 1e6
    assert list(run_round("trimmed-mean", [spiked])[2]) == ["committee_zero_result"]
    assert list(run_round("trimmed-mean", [spiked, rng.normal(0, 1, (N, 50))])[2]) == ["committee_zero_tensors"]


@pytest.mark.parametrize("name", ["trimmed-mean", "geometric-median"])
def test_a_round_in_which_no_honest_site_trains_raises_no_notice(name):
    updates = np.zeros((N, 200))
    updates[0] = 1
    assert run_round(name, [updates])[2] == {}


@pytest.mark.slow
def test_bulyan_notes_its_ties():
    _, errors, notices = run_round("bulyan", [np.random.default_rng(0).normal(0, 1e-2, (10, 100_000))])
    assert 0.003 < errors[0] < 0.02
    assert list(notices) == ["committee_rounding_ties"]
