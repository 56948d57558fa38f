"""Distributed training with compressed gradients, conditionally used parameters and non-finite gradients."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from cluster_gradient_cases import SAVED_AT, low_rank_facts, not_finite, sided
from cluster_launching import launch
from foedus.client_sdk.config.cluster import ParallelLayout

L = ParallelLayout


@pytest.fixture(scope="module")
def low_rank(tmp_path_factory: pytest.TempPathFactory) -> list[dict[str, Any]]:
    """What both ranks of one launch found out about PowerSGD."""
    return launch(low_rank_facts, 2, str(tmp_path_factory.mktemp("checkpoints")))


@pytest.fixture(scope="module")
def broken() -> dict[str, Any]:
    """What both ranks of one launch say of gradients that are not finite: the same."""
    first, second = launch(not_finite, 2)
    assert first == second
    return dict(first)


@pytest.mark.parity
@pytest.mark.parametrize("batch_size", [9, 2])
def test_weights_that_only_some_examples_reach(batch_size: int) -> None:
    (expected,) = launch(sided, 1, L(), batch_size)
    for state in launch(sided, 2, L(dp=2), batch_size):
        for name, value in expected.items():
            np.testing.assert_allclose(state[name], value, rtol=0, atol=1e-12, err_msg=name)


@pytest.mark.slow
def test_low_rank_gradients_resume_to_the_same_bits(low_rank: list[dict[str, Any]]) -> None:
    for facts in low_rank:
        assert facts["buckets"] > 1
        assert facts["resumed at"] == SAVED_AT
        assert facts["the same bits"]


@pytest.mark.slow
def test_low_rank_gradients_begin_anew_on_other_ranks_and_say_so(low_rank: list[dict[str, Any]]) -> None:
    assert [facts["on other ranks"] for facts in low_rank] == [(0, 0, "low_rank")] * 2


@pytest.mark.slow
def test_the_errors_of_low_rank_gradients_grow_with_the_scale(low_rank: list[dict[str, Any]]) -> None:
    for facts in low_rank:
        assert facts["grown"] == 4.0 * 2**3
        assert facts["far from grown"] < 1e-12


@pytest.mark.slow
def test_low_rank_gradients_go_on_where_a_step_does_not_reach_a_weight(low_rank: list[dict[str, Any]]) -> None:
    for facts in low_rank:
        assert facts["some unreached powersgd"] == pytest.approx(facts["some unreached none"], rel=0.02)


@pytest.mark.slow
def test_low_rank_gradients_go_on_after_one_that_is_not_finite(low_rank: list[dict[str, Any]]) -> None:
    for facts in low_rank:
        assert facts["after an overflow"] == [True] * 10


@pytest.mark.slow
@pytest.mark.parametrize("factor", ["inf", "nan"])
@pytest.mark.parametrize("layout", ["dp", "shard", "tp", "pp"])
def test_a_norm_that_is_not_finite_clips_nothing_and_ends_training_on_all_ranks(
    broken: dict[str, Any], layout: str, factor: str
) -> None:
    norm, words, num_steps = broken[f"clipped {factor} {layout}"]
    assert norm in {"inf", "nan"}
    assert words.startswith(f"the training loss is nan at step {num_steps + 1}")


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["dp", "shard", "pp"])
def test_float16_that_is_never_finite_ends_training_on_all_ranks(broken: dict[str, Any], layout: str) -> None:
    assert "float16 gradients are not finite even without a loss scale" in broken[f"float16 {layout}"]
    assert broken[f"unmoved {layout}"]


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["dp", "shard", "pp"])
def test_a_loss_in_half_is_not_scaled_in_half(broken: dict[str, Any], layout: str) -> None:
    assert broken[f"half loss {layout}"] == 2.0**17
