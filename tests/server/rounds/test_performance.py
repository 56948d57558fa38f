"""The intervals of an evaluation, and the verdict that follows from them."""

import json
from dataclasses import replace

import numpy as np
import pytest
from foedus import PooledMetrics
from foedus.core.counts.intervals import Interval, estimate_mean, estimate_rate
from foedus.metrics.curves import Curve
from foedus.metrics.layout import MAX_COUNT, NOISY_STEPS, Counts
from foedus.metrics.performance import Performance
from foedus.metrics.ranks import COARSE_EDGES
from foedus.metrics.risks import compare_rates, estimate_slope
from foedus.metrics.skill import Skill, assess_skill
from foedus.metrics.summary import summarise
from foedus.privacy.evaluation import compute_count_noise
from foedus.server.api.verdict import decide_verdict
from foedus.server.rounds.pooling.outcome import combine_reports
from foedus.server.rounds.pooling.performance import find_failing
from plain_runs import plain_plan
from scipy.special import expit
from scipy.stats import binomtest, norm
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import balanced_accuracy_score, log_loss, recall_score, roc_auc_score

BINARY = PooledMetrics("binary")
NOISY = BINARY.layout.restrict(["auc"], noisy=True)
PRIVATE = {"privacy": {"bounds": {"loss": [0, 3], "auc": [0, 1]}, "noise_multiplier": 0.69}}
EXACT = plain_plan(name="toy", task="toy", rounds=2, training={"steps": 1})
ROBUST = plain_plan(
    name="toy", task="toy", rounds=2, training={"steps": 1}, aggregator={"name": "median"}, evaluation=PRIVATE
)


def draw(rng, size, shift=1.19, prevalence=0.1):
    """Return calibrated logits, whose AUC is Φ(shift / √2), and the labels."""
    labels = (rng.random(size) < prevalence).astype(int)
    return (shift or 1) * (rng.normal(shift * labels) - shift / 2) + np.log(prevalence / (1 - prevalence)), labels


def evaluate(plan, sites, pooled=BINARY):
    rng, reports, texts = np.random.default_rng(1), [], {}
    for number, (scores, labels) in enumerate(sites):
        own, name = pooled.compute(scores, labels), f"site{number}"
        reports.append((name, len(labels), {"loss": 0.3}))
        texts[name] = own.encode(pooled.layout)
        if plan.evaluation.privacy:
            noisy = rng.normal(own.count(NOISY), compute_count_noise(plan.evaluation, 2, NOISY))
            texts[name] = Counts(NOISY, np.rint(noisy * NOISY_STEPS).astype(np.int64)).to_text()
    return combine_reports(plan, 2, reports, texts)


def judge(plan, outcome, labels=()):
    """Return the verdict on a run whose loss has clearly fallen."""
    part = {"site": "a", "phase": "evaluate", "verdict": "accepted", "num_examples": 500, "metrics": {"loss": 0}}
    first = {"number": 1, "state": "evaluated", "model_sha256": "0", "participations": [part]}
    last = first | {"number": 2, "evaluation_metrics": outcome.metrics, "pooled": {**outcome.pooled, "labels": labels}}
    run = {"state": "finished", "privacy": "", "initial_sha256": "0", "best_sha256": None, "round": 2}
    rounds = [first | {"evaluation_metrics": {"loss": 0.9}}, json.loads(json.dumps(last, allow_nan=False))]
    return decide_verdict(run | {"plan": plan.model_dump(mode="json"), "rounds": rounds})


@pytest.mark.parametrize(("hits", "count"), [(0, 7), (4, 36), (180, 360), (50, 50)])
def test_without_noise_a_rate_has_wilsons_interval(hits, count):
    wanted = binomtest(hits, count).proportion_ci(method="wilson")
    for found in (estimate_rate(hits, count - hits), estimate_mean(hits / count, count, (0, 1))):
        assert (found.low, found.high) == pytest.approx(wanted, abs=6e-4)


@pytest.mark.parametrize("shift", [0.0, 1.19])
def test_intervals_cover_the_truth(shift):
    rng, deviation = np.random.default_rng(0), 2 * compute_count_noise(ROBUST.evaluation, 2, NOISY)
    counts = [rng.normal(BINARY.compute(*draw(rng, 360, shift)).count(NOISY), deviation) for _ in range(300)]
    found = [Performance(NOISY, one, deviation, 360) for one in counts]
    truths = {"auc": norm.cdf(shift / 2**0.5), "recall": norm.cdf(shift / 2 - np.log(9) / (shift or 1))}
    for name, true in truths.items():
        intervals = [one.estimate(name) for one in found]
        assert np.mean([one.low <= true <= one.high for one in intervals]) > 0.92
    for name, true in {"rate_ratio": 1, "trimmed_slope": 1}.items() if shift else ():
        intervals = [risks[name] for one in found[:100] if name in (risks := one.assess_risks())]
        assert np.mean([one["low"] <= true <= one["high"] for one in intervals]) > 0.9
    approved = np.mean([assess_skill(one).margin > 1 for one in found])
    assert approved > 0.85 if shift else approved < 0.05


def test_exact_counts_agree_with_scikit_learn():
    scores, labels = draw(np.random.default_rng(0), 3000)
    performance = evaluate(EXACT, [(scores[:500], labels[:500]), (scores[500:], labels[500:])]).pooled["performance"]
    (row,) = performance["classes"]
    assert row["auc"]["value"] == pytest.approx(roc_auc_score(labels, scores), abs=1e-3)
    assert len(row["thresholds"]) > 10
    for one in row["thresholds"]:
        wanted = recall_score(labels, expit(scores) > one["threshold"], average=None)
        assert [one["specificity"]["value"], one["sensitivity"]["value"]] == pytest.approx(wanted)


def test_a_private_calibration_curve_shows_a_wrong_risk():
    scores, labels = draw(np.random.default_rng(0), 20_000)
    for offset, is_calibrated in ((0, True), (1, False)):
        points = evaluate(ROBUST, [(scores + offset, labels)]).pooled["performance"]["calibration"]
        covered = np.mean([one["observed"]["low"] <= one["predicted"] <= one["observed"]["high"] for one in points])
        assert (covered > 0.6) == is_calibrated


@pytest.mark.parametrize(
    ("shift", "size", "status", "beats"),
    [(1.19, 300, "improved", True), (0, 40, "inconclusive", None), (0, 3000, "not_improved", False)],
)
def test_a_lower_loss_is_not_enough(shift, size, status, beats):
    rng = np.random.default_rng(0)
    verdict = judge(ROBUST, evaluate(ROBUST, [draw(rng, size * n // 2, shift) for n in (1, 2, 2, 3)]))
    assert (verdict.status, verdict.beats_constant) == (status, beats)
    assert ("cannot tell" in verdict.result) == (beats is None)


def test_a_missed_class_is_named_with_a_better_threshold():
    scores, labels = draw(np.random.default_rng(0), 4000, prevalence=0.5)
    verdict = judge(EXACT, evaluate(EXACT, [(scores - 2.1, labels)]), ["benign", "malignant"])
    assert (verdict.usable, verdict.tone, verdict.missed_classes) == (True, "warn", ("malignant",))
    assert "A threshold of 0.11 would give" in verdict.result


@pytest.mark.parametrize("plan", [EXACT, ROBUST])
def test_a_good_model_of_a_rare_outcome_is_judged_by_its_auc(plan):
    verdict = judge(plan, evaluate(plan, [draw(np.random.default_rng(0), 8000, prevalence=0.02)]))
    assert (verdict.tone, verdict.calibrated) == ("good", True)
    assert verdict.result.startswith("The model ranks better than chance: auc")
    assert "would give sensitivity" in verdict.result
    assert "accuracy" not in verdict.result


@pytest.mark.parametrize("plan", [EXACT, ROBUST])
@pytest.mark.parametrize(
    ("factor", "offset", "beats"), [(1, -0.6, True), (0.5, -1, True), (4, 7, None), (1, 2.2, None)]
)
def test_calibration_is_judged_apart_from_ranking(plan, factor, offset, beats):
    scores, labels = draw(np.random.default_rng(0), 6000)
    scores = factor * scores + offset
    outcome = evaluate(plan, [(scores, labels)])
    wanted = {
        "rate_ratio": expit(scores).mean() / labels.mean(),
        "slope" if plan is EXACT else "trimmed_slope": LogisticRegression(C=1e9)
        .fit(scores[:, None], labels)
        .coef_[0, 0],
        "excess_loss" if plan is EXACT else "clipped_excess_loss": log_loss(labels, expit(scores))
        - log_loss(labels, np.full(6000, labels.mean())),
    }
    found = {name: one["value"] for name, one in outcome.pooled["performance"]["risks"].items()}
    assert found == pytest.approx(wanted, rel=0.01 if plan is EXACT else 0.3)
    verdict = judge(plan, outcome)
    assert (verdict.label, verdict.beats_constant) == ("improved, but miscalibrated", beats)


def test_the_slope_allows_for_overconfidence_that_noise_hides():
    """Most risks are true, but outliers in a column give a few records extreme ones."""
    rng = np.random.default_rng(0)
    scores, labels = draw(rng, 3000, shift=1.0, prevalence=0.22)
    scores[:250] -= rng.uniform(1, 5, 250)
    exact = LogisticRegression(C=1e9).fit(scores[:, None], labels).coef_[0, 0]
    edges = [-np.inf, *COARSE_EDGES, np.inf]
    counts = np.stack([np.histogram(scores[labels == side], edges)[0] for side in (0, 1)])
    deviation = np.full(counts.shape, 13.0)
    slopes = [estimate_slope(Curve.read(rng.normal(counts, deviation), deviation)) for _ in range(100)]
    assert np.mean([one.value for one in slopes]) > exact + 0.15
    assert np.mean([one.low < exact < one.high for one in slopes]) > 0.85


def test_a_site_at_which_the_model_fails_comes_first():
    rng = np.random.default_rng(0)
    verdict = judge(EXACT, evaluate(EXACT, [draw(rng, 4000), draw(rng, 1500, 0), draw(rng, 30)]))
    assert (verdict.failing_sites, verdict.tone) == (("site1",), "warn")
    assert verdict.result.startswith("The model fails at site1: auc")


@pytest.mark.parametrize(("own", "fails"), [((0.5, 0.42, 0.58), True), ((0.4, 0.22, 0.58), False)])
def test_a_site_with_a_wide_interval_needs_a_wide_gap_to_fail(own, fails):
    """Both intervals end below 0.6. Among several noisy sites, one such as the second occurs by chance."""
    pooled = Skill("auc", Interval(0.72, 0.66, 0.78), 0.5, 0.5)
    assert ("north" in find_failing(pooled, {"north": replace(pooled, estimate=Interval(*own))})) == fails


@pytest.mark.parametrize("plan", [EXACT, ROBUST])
def test_a_site_with_wrong_risks_is_named(plan):
    rng = np.random.default_rng(0)
    scores, labels = draw(rng, 150)
    verdict = judge(plan, evaluate(plan, [draw(rng, 9000), draw(rng, 9000), (scores + 3, labels)]))
    assert (verdict.label, verdict.calibrated) == ("improved, but miscalibrated at a site", None)
    assert verdict.miscalibrated_sites == ("site2",)
    if plan is EXACT:
        assert f"risk {expit(scores + 3).mean():.2f} against an observed rate of {labels.mean():.2g}" in verdict.result


@pytest.mark.parametrize("deviation", [0.0, 3.0, 15.0])
@pytest.mark.parametrize(("size", "prevalence"), [(30, 0.02), (300, 0.02), (100, 0.5), (300, 0.93)])
def test_true_risks_are_not_called_wrong_at_any_site(size, prevalence, deviation):
    rng, edges, findings = np.random.default_rng(0), [-np.inf, *COARSE_EDGES, np.inf], []
    for _ in range(200):
        scores, labels = draw(rng, size, prevalence=prevalence)
        counts = np.stack([np.histogram(scores[labels == side], edges)[0] for side in (0, 1)])
        curve = Curve.read(rng.normal(counts, deviation), np.full(counts.shape, deviation))
        findings.append(compare_rates(curve.trim(), 4)["finding"])
    assert findings.count("wrong") <= 2


@pytest.mark.parametrize("kind", ["multiclass", "multilabel"])
@pytest.mark.parametrize("weight", [1, 6])
def test_the_weight_of_one_class_shows_in_its_risks(kind, weight):
    rng = np.random.default_rng(0)
    scores = rng.normal([0, 0, -3], 2, (4000, 3))
    labels = (scores + rng.gumbel(size=scores.shape)).argmax(1)
    if kind == "multilabel":
        labels = (scores > rng.logistic(size=scores.shape)).astype(int)
    verdict = judge(EXACT, evaluate(EXACT, [(scores + np.log([1, 1, weight]), labels)], PooledMetrics(kind, 3)))
    assert (verdict.calibrated is False) == (weight > 1)
    assert ("for class 2." in verdict.result and "miscalibrated" in verdict.result) == (weight > 1)
    assert "calibration" not in verdict.unchecked


def test_accuracy_is_compared_with_the_majority_class():
    scores, labels = draw(np.random.default_rng(0), 2000, prevalence=0.4)
    result = judge(EXACT, evaluate(EXACT, [(scores, labels)])).result
    assert f"against {1 - labels.mean():.2f} for the majority class" in result


def test_a_class_without_examples_stays_out_of_the_private_auc():
    rng, pooled = np.random.default_rng(0), PooledMetrics("multiclass", 3)
    labels, layout = rng.integers(2, size=400), pooled.layout.restrict(["auc"], noisy=True)
    exact = pooled.compute(rng.normal(3 * np.eye(3)[labels]), labels)
    deviation = compute_count_noise(ROBUST.evaluation, 2, layout)
    for counts in rng.normal(exact.count(layout), deviation, (20, layout.size)):
        interval = Performance(layout, counts, deviation, 400).estimate("auc")
        found = [interval.value, summarise(layout, counts, deviation).metrics["auc"]]
        assert found == pytest.approx([exact["auc"]] * 2, abs=0.03)


def test_recognising_the_site_is_no_skill():
    rng = np.random.default_rng(0)
    outcome = evaluate(EXACT, [draw(rng, 2000, 0, prevalence) for prevalence in (0.05, 0.2, 0.4)])
    assert outcome.metrics["auc"] > 0.62
    assert not judge(EXACT, outcome).usable


def test_sites_with_one_class_each_can_have_a_good_model():
    scores, labels = draw(np.random.default_rng(0), 600, 2.0, 0.5)
    assert judge(EXACT, evaluate(EXACT, [(scores[labels == c], labels[labels == c]) for c in (0, 1)])).usable


@pytest.mark.parametrize(("honest", "claimed"), [(0, 4.0), (1.19, 0)])
def test_one_site_cannot_decide_under_a_robust_rule(honest, claimed):
    rng = np.random.default_rng(2)
    scores, labels = draw(rng, 50_000, claimed)
    outcome = evaluate(
        ROBUST, [*(draw(rng, 1500, honest) for _ in range(3)), (scores - (not claimed) * labels, labels)]
    )
    verdict = judge(ROBUST, outcome)
    assert (verdict.status, "site3" in verdict.result) == ("inconclusive", True)
    assert outcome.metrics["auc"] == pytest.approx(norm.cdf(honest / 2**0.5), abs=0.1)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(("kind", "number"), [("binary", 2), ("multiclass", 3), ("multilabel", 2)])
def test_any_counts_give_finite_figures(kind, number):
    rng, layout = np.random.default_rng(0), PooledMetrics(kind, number).layout.restrict(["auc"], noisy=True)
    for choices in ([0], [-300], [0] * 30 + [900], [0, 0, MAX_COUNT - 1], [1 - MAX_COUNT, 5, MAX_COUNT - 1]):
        texts = {site: Counts(layout, rng.choice(choices, layout.size)).to_text() for site in "abc"}
        outcome = combine_reports(ROBUST, 2, [(site, 50, {"loss": 0.3}) for site in texts], texts)
        assert judge(ROBUST, outcome).status in ("inconclusive", "not_improved", "improved")
        assert all(0 <= value <= 1 for value in outcome.metrics.values())


@pytest.mark.parametrize("signal", [0.0, 1.0])
@pytest.mark.parametrize("num_classes", [5, 70])
def test_a_private_balanced_accuracy_has_its_interval(num_classes, signal):
    rng, pooled = np.random.default_rng(0), PooledMetrics("multiclass", num_classes)
    labels, layout = rng.geometric(2 / num_classes, 1500) % num_classes, pooled.layout.restrict(["f1"], noisy=True)
    scores = rng.normal(signal * np.eye(num_classes)[labels])
    deviation = 2 * compute_count_noise(ROBUST.evaluation, 2, layout)
    draws = rng.normal(pooled.compute(scores, labels).count(layout), deviation, (60, layout.size))
    skills = [assess_skill(Performance(layout, counts, deviation, 1500)) for counts in draws]
    exact = {"accuracy": np.mean(labels == scores.argmax(1))}
    exact["balanced_accuracy"] = balanced_accuracy_score(labels, scores.argmax(1))
    assert np.mean([one.estimate.low <= exact[one.metric] <= one.estimate.high for one in skills]) > 0.88
    if not signal:
        assert np.mean([one.margin > 1 for one in skills]) < 0.1
