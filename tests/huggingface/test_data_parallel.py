"""Replicas and micro-batches against the whole batch in one process, with token-mean losses and model methods."""

import huggingface as hf
import pytest
from cluster_launching import launch
from cluster_method_cases import compare_lightning, generated_tokens, measure_all
from cluster_pipeline_cases import Case, assert_close, compare_cases
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout

pytestmark = pytest.mark.slow
DP, SHARD, TP, PP = ParallelLayout(dp=2), ParallelLayout(dp=2, shard=True), ParallelLayout(tp=2), ParallelLayout(pp=2)
BY_TWO = ClusterSettings(micro_batch_size=2)
MORE = [
    Case("llama", DP, settings=ClusterSettings(micro_batch_size=1)),
    Case("llama", SHARD, settings=BY_TWO),
    Case("t5", SHARD, settings=ClusterSettings(micro_batch_size=2, recompute=True)),
    Case("llama", TP, settings=BY_TWO),
    Case("gpt2", TP, settings=ClusterSettings(micro_batch_size=2, recompute=True)),
    Case("llama", DP, settings=ClusterSettings(compression="powersgd")),  # its first two steps are exact
]


@pytest.fixture(scope="module")
def results():
    cases = [*(Case(name, DP) for name in hf.NAMES), *MORE]
    return dict(zip(cases, zip(*launch(compare_cases, 2, cases), strict=True), strict=True))


@pytest.mark.parametrize("name", hf.NAMES)
def test_replicas_give_the_update_of_the_models_own_loss(results, name):
    for errors in results[Case(name, DP)]:
        assert_close(name, errors)


@pytest.mark.parametrize("case", MORE, ids=lambda case: f"{case.name} {case.layout}")
def test_micro_batches_give_the_update_of_a_token_mean(results, case):
    for errors in results[case]:
        assert_close(case.name, errors)


def test_a_lightning_training_step_trains_and_evaluates():
    runs = [*((layout, ClusterSettings()) for layout in (DP, SHARD, PP)), (DP, ClusterSettings(compression="powersgd"))]
    for rank in launch(compare_lightning, 2, runs):
        for errors in rank:
            assert_close("lightning", errors)


def test_metrics_may_generate():
    runs = [(name, generated_tokens, layout) for name in ("llama+lora", "t5") for layout in (DP, SHARD, TP)]
    for rank in launch(measure_all, 2, runs):
        for expected, actual in rank:
            assert dict(actual.metrics) == pytest.approx(expected)
