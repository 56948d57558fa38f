"""The server's handling of malformed and oversized counts, and its comparison of pooled scores."""

import base64
import zlib
from dataclasses import replace

import numpy as np
import pytest
from foedus import PooledMetrics
from foedus.core.configuration import validate
from foedus.metrics.layout import Counts
from foedus.plan import Plan
from foedus.protos.bounds import filter_counts
from foedus.server.rounds.comparison import Comparison, compare_scores
from foedus.server.rounds.pooling.outcome import combine_reports
from plain_runs import plain_keys

VALUES = {"name": "p", "task": "p", "model": "", "rounds": 1, "training": {"steps": 1}, "evaluation": {"metric": "auc"}}
PLAN = validate(Plan, plain_keys(VALUES), "the plan")
POOLED = PooledMetrics("binary")
LAYOUT = POOLED.layout
OWN = POOLED.compute([-2.0, 1.0, -1.0, 2.0], [0, 0, 1, 1])
VALID = Counts(LAYOUT, OWN.count(LAYOUT))


def pack(data):
    return f"{LAYOUT.to_text()}:{base64.b64encode(zlib.compress(data)).decode()}"


def combine(results, plan=PLAN, **texts):
    reports = [(site, 4, {k: v for k, v in own.items() if v == v}) for site, own in results.items()]
    valid = {site: Counts(LAYOUT, own.count(LAYOUT)).to_text() for site, own in results.items()}
    return combine_reports(plan, 1, reports, valid | texts)


MALFORMED = {
    "empty": lambda: "",
    "unknown version": lambda: "2" + VALID.to_text()[1:],
    "no counters": LAYOUT.to_text,
    "not Base64": lambda: f"{LAYOUT.to_text()}:!",
    "truncated": lambda: VALID.to_text()[:-8],
    "too long": lambda: pack(bytes(10_000_000)),
    "too short": lambda: pack(bytes(LAYOUT.size - 1)),
    "too many classes": lambda: "1 multilabel 99999 1 1 0 1:",
    "other classes": lambda: "1 multiclass 3 1 1 0 1:",
    "noisy": lambda: replace(LAYOUT, noisy=True).to_text(),
    "negative": Counts(LAYOUT, -VALID.values_K).to_text,
    "huge": Counts(LAYOUT, VALID.values_K << 40).to_text,
    "inconsistent": Counts(LAYOUT, VALID.values_K + 1).to_text,
}


@pytest.mark.parametrize("fault", MALFORMED)
def test_malformed_counts_leave_the_averages_and_name_the_site(fault):
    outcome = combine(dict.fromkeys("abc", OWN), b=MALFORMED[fault]())
    assert (outcome.pooled["metrics"], outcome.metrics["auc"]) == ([], 0.75)
    assert outcome.pooled["performance"]["lacking_sites"] == ["b"]
    assert [notice.code for notice in outcome.notices if "came from b." in notice.text] == ["metrics_not_pooled"]


def test_oversized_or_unstorable_text_is_dropped_on_receipt():
    assert [filter_counts(text) for text in ("a" * (3 << 20), "a\0", VALID.to_text())] == ["", "", VALID.to_text()]


def test_max_examples_caps_the_weight_of_counts():
    plan = validate(Plan, plain_keys(VALUES | {"aggregator": {"max_examples": 4}}), "the plan")
    perfect = POOLED.compute(np.tile([-9.0, 9.0], 500), np.tile([0, 1], 500))  # it still states four examples
    assert combine({"a": OWN, "b": perfect}, plan).metrics["accuracy"] == pytest.approx(0.75)


def test_a_pooled_score_is_never_compared_with_an_average():
    shifted = POOLED.compute([8.0, 11.0, 9.0, 12.0], [0, 0, 1, 1])
    sites = {"a": OWN, "b": shifted, "c": POOLED.compute([20.0] * 4, [0] * 4)}
    pooled, averaged = combine(sites).score, combine(sites, a="").score
    assert pooled.sites == set(sites)
    assert pooled.value < averaged.value
    assert compare_scores(PLAN, averaged, pooled, 0) is Comparison.NOT_BETTER
    assert compare_scores(PLAN, replace(pooled, value=0.9), pooled, 0) is Comparison.BETTER
