"""Unused and detached weights, changing shapes and hidden features, against a loop in plain PyTorch."""

import pytest
from cluster_launching import launch
from cluster_plain_cases import evaluate_features, measure_errors
from foedus.client_sdk.config.cluster import ParallelLayout

pytestmark = [pytest.mark.parity, pytest.mark.slow]
L = ParallelLayout
ZERO_BUBBLE = {"schedule": "zbv-zero-bubble"}


def check(*runs):
    for errors in launch(measure_errors, runs[0][1].num_ranks, runs):
        supported = [error for error in errors if "upgrade PyTorch" not in str(error)]
        if not supported:
            pytest.skip("this PyTorch supports none of the layouts")
        assert supported == pytest.approx([0.0] * len(supported), abs=1e-12)


def test_an_mlp_needs_no_declaration():
    check(*((name, layout, {}) for name in ("mlp", "quickstart") for layout in (L(tp=2), L(pp=2))))


def test_weight_decay_spares_unused_and_detached_weights():
    layouts = (L(dp=2), L(tp=2), L(pp=2))
    check(
        *((name, layout, {}) for name in ("unused", "detached") for layout in layouts),
        ("detached", L(pp=2), ZERO_BUBBLE),
    )


def test_weight_decay_spares_them_in_mixed_layouts():
    layouts = (L(dp=2, tp=2), L(dp=2, pp=2), L(tp=2, pp=2))
    sharded = (L(dp=2, tp=2, shard=True), L(dp=2, pp=2, shard=True))
    check(
        *((name, layout, {}) for name in ("unused", "detached") for layout in layouts),
        *(("detached", layout, {}) for layout in sharded),
        ("detached", L(dp=2, pp=2), ZERO_BUBBLE),
    )


def test_a_repeated_pipeline_step_counts_once():
    check(("growing", L(pp=2), {"micro_batch_size": 4}), ("twice", L(pp=2), ZERO_BUBBLE))


def test_reentrant_checkpointing_is_refused_with_its_fix():
    for (hint,) in launch(measure_errors, 2, [("reentrant", L(dp=2), {})]):
        assert "use_reentrant=False" in hint


def test_a_metric_sees_all_hidden_features_under_tensor_parallelism():
    for actual, expected in launch(evaluate_features, 2, L(tp=2)):
        assert actual == pytest.approx(expected, abs=1e-12)
