"""Parallel training engine: evaluation, stopping, precision, memory and layout validation.

Most cases share one launch of two real processes. ``test_parity.py`` tests weight parity.
"""

from __future__ import annotations

from typing import Any

import pytest
from cluster_engine_cases import LAYOUTS, engine_facts, engine_refusals, layer_shapes, place, stage_shapes
from cluster_launching import launch
from cluster_models import task
from foedus.client_sdk.config.cluster import ParallelLayout

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def facts() -> list[dict[str, Any]]:
    """What both ranks of one launch found out."""
    return launch(engine_facts, 2)


def same(facts: list[dict[str, Any]], name: str) -> Any:
    assert facts[0][name] == facts[1][name]
    return facts[0][name]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_model_is_measured_as_one_process_measures_it(facts: list[dict[str, Any]], layout: str) -> None:
    work = task("tied")
    measured = same(facts, f"measured {layout}")
    assert measured == pytest.approx(work.evaluate(work.initial(0)).metrics, abs=1e-12)


def test_a_loss_that_is_not_finite_stops_all_ranks_with_one_sentence(facts: list[dict[str, Any]]) -> None:
    assert "the training loss is nan at step 1" in same(facts, "not finite")


def test_a_metric_that_needs_all_weights_is_refused_in_a_pipeline(facts: list[dict[str, Any]]) -> None:
    assert "use the model's 'parameters'" in same(facts, "peeking")


def test_one_rank_that_asks_stops_all_after_the_same_step(facts: list[dict[str, Any]]) -> None:
    assert same(facts, "stopped") == 2


def test_one_rank_that_asks_has_all_save_the_same_step(facts: list[dict[str, Any]]) -> None:
    assert same(facts, "saved") == [2]


def test_weights_that_the_loss_does_not_reach_hang_nothing_and_stay(facts: list[dict[str, Any]]) -> None:
    assert same(facts, "unreached") == 0.0


@pytest.mark.parametrize("compression", ["bf16", "fp16", "powersgd"])
def test_compressed_gradients_train_nearly_as_well(facts: list[dict[str, Any]], compression: str) -> None:
    assert same(facts, compression) == pytest.approx(same(facts, "none"), rel=0.02)


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
@pytest.mark.parametrize("layout", LAYOUTS)
def test_half_precision_trains_nearly_as_well(facts: list[dict[str, Any]], layout: str, precision: str) -> None:
    assert same(facts, f"{precision} {layout}") == pytest.approx(same(facts, "none"), rel=0.02)


def test_a_sharded_model_may_be_larger_than_the_device(facts: list[dict[str, Any]]) -> None:
    assert same(facts, "moved whole") == []


def test_no_gathered_weight_outlives_the_forward_pass_of_its_unit(facts: list[dict[str, Any]]) -> None:
    kept = same(facts, "weights kept for the way back")
    assert kept["shard"] == 0
    assert kept["dp"] > 0


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_step_with_float16_overflow_is_repeated_on_all_ranks(facts: list[dict[str, Any]], layout: str) -> None:
    moved, scales = zip(*(rank[f"overflow {layout}"] for rank in facts), strict=True)  # ranks hold different weights
    assert min(moved) > 0
    (scale,) = set(scales)
    assert 2.0**10 < scale < 2.0**22


def test_unsupported_layouts_are_rejected_and_names_are_preserved() -> None:
    for refused in launch(engine_refusals, 4):
        assert "wrong gradients of sharded weights" in refused["split"]
        assert "not shard, tp or pp" in refused["powersgd"]
        assert "is not divisible by tp = 4" in refused["odd sequence"]
        assert "5 blocks cannot be split into 8 pipeline stages" in refused["too many stages"]
        assert refused["names"] == sorted(task("transformer").fresh().state_dict())


def test_neighbours_share_layers_then_stages_follow_each_other_then_replicas() -> None:
    layout = ParallelLayout(dp=4, pp=4, tp=4)
    assert [place(layout, rank) for rank in (0, 1, 4, 16, 63)] == [
        {"rep": 0, "pp": 0, "tp": 0},
        {"rep": 0, "pp": 0, "tp": 1},
        {"rep": 0, "pp": 1, "tp": 0},
        {"rep": 1, "pp": 0, "tp": 0},
        {"rep": 3, "pp": 3, "tp": 3},
    ]


def test_a_rank_of_64_in_a_sharded_pipeline_has_its_part_of_its_stage() -> None:
    """One process takes the place of rank 37, without communication: replica 9 of 16, stage 1 of 4."""
    shapes = stage_shapes(ParallelLayout(dp=16, pp=4, shard=True), 37)
    assert {name.split(".")[1] for name in shapes} == {"1"}
    assert shapes["layers.1.up.weight"] == (4, 16)
    assert shapes["layers.1.norm1.weight"] == (1,)


def test_a_rank_of_64_has_its_part_of_every_shared_and_sharded_layer() -> None:
    shapes = layer_shapes(ParallelLayout(dp=16, tp=4, shard=True), 63)
    assert shapes["layers.1.up.weight"] == (1, 16)  # 64 rows over 4 x 16 ranks
    assert shapes["layers.1.down.weight"] == (1, 16)  # 16 columns for each of 4, then 16 rows over 16
    # 67 rows in parts of 17, 17, 17 and 16; over 16 ranks, 16 are one each, 17 are two for some and none for others.
    assert shapes["embed.token.weight"] == (1, 16)
    assert layer_shapes(ParallelLayout(dp=16, tp=4, shard=True), 62)["embed.token.weight"] == (0, 16)
