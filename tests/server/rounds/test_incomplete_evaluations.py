"""The verdict on private evaluations that lack counts, or whose losses are clipped."""

import numpy as np
import pytest
from foedus import PooledMetrics
from foedus.metrics.layout import NOISY_STEPS, Counts
from foedus.plan import EvaluationPrivacy, Plan
from foedus.planning.resolver import resolve
from foedus.server.api.verdict import decide_verdict
from foedus.server.rounds.comparison import is_within_noise
from foedus.server.rounds.pooling.private import combine_private
from plain_runs import plain_keys

KEYS = {"name": "p", "task": "t", "rounds": 6, "privacy": {"target_epsilon": 8.0}, "aggregator": {"name": "robust"}}
PLAN = resolve(Plan.model_validate(plain_keys(KEYS)), 4).plan
BINARY = PooledMetrics("binary")
NOISY = BINARY.layout.restrict(["auc"], noisy=True)


def evaluate(round, losses, highs=(5,) * 4, counted="", shift=2.0):
    """Combine the reports of the sites "a" to "d", of which those in ``counted`` send counts."""
    rng, labels = np.random.default_rng(0), np.arange(400) % 2
    choices, reports, texts = {}, [], {}
    for site, loss, high in zip("abcd", losses, highs, strict=True):
        bounds = {"loss": (0, high)}
        if site in counted:
            bounds["auc"] = (0, 1)
            counts = BINARY.compute(rng.normal(shift * (labels - 0.5)), labels).count(NOISY)
            texts[site] = Counts(NOISY, counts * NOISY_STEPS).to_text()
        choices[site] = EvaluationPrivacy(bounds=bounds, noise_multiplier=1.0)
        reports.append((site, len(labels), {"loss": loss}))
    return combine_private(PLAN, round, choices, reports, texts)


def judge(*outcomes):
    common = {"state": "evaluated", "model_sha256": "", "participations": []}
    rounds = [
        common | {"number": one.score.round, "evaluation_metrics": one.metrics, "pooled": one.pooled}
        for one in outcomes
    ]
    run = {"state": "stopped", "privacy": "", "initial_sha256": "0", "best_sha256": "", "round": rounds[-1]["number"]}
    notices = [{"code": notice.code} for notice in outcomes[-1].notices]
    return decide_verdict(run | {"plan": PLAN.model_dump(mode="json"), "rounds": rounds, "notices": notices})


@pytest.mark.parametrize(
    ("counted", "shift", "status"), [("abc", 2, "improved"), ("abc", 0, "not_improved"), ("a", 2, "inconclusive")]
)
def test_a_site_without_counts_does_not_prevent_the_comparison_with_a_constant(counted, shift, status):
    verdict = judge(evaluate(1, [0.9] * 4), evaluate(6, [0.3] * 4, counted=counted, shift=shift))
    assert verdict.status == status
    assert verdict.result.startswith("The figures do not cover d.") == (counted == "abc")


@pytest.mark.parametrize("round", [3, 6])
def test_a_lower_loss_does_not_suffice(round):
    assert judge(evaluate(1, [0.9] * 4), evaluate(round, [0.3] * 4)).status == "inconclusive"


@pytest.mark.parametrize(("counted", "status"), [("abcd", "improved"), ("", "inconclusive")])
def test_a_clipped_first_loss_is_neither_the_best_nor_a_sign_of_divergence(counted, status):
    first = evaluate(1, [300, 5, 5, 5], [640, 5, 5, 5])
    last = evaluate(6, [30] * 4, [160] * 4, counted)
    assert judge(first, last).status == status
    assert is_within_noise(last.score, first.score, favour_last=True)


def test_a_loss_that_leaves_its_range_has_diverged():
    assert judge(evaluate(1, [0.9] * 4), evaluate(6, [30] * 4, [160] * 4)).status == "diverged"


def test_a_site_at_a_narrow_bound_does_not_make_the_median_precise():
    wide = evaluate(1, [100] * 4, [640] * 4)
    assert evaluate(1, [100, 100, 100, 5], [640, 640, 640, 5]).score.error >= wide.score.error
