"""Pipelines of Hugging Face models against one process, with default settings and batches of varying length."""

import huggingface as hf
import pytest
from cluster_cases import Case as TrainingCase
from cluster_launching import launch
from cluster_method_cases import first_hidden_state, generated_tokens, measure_all
from cluster_pipeline_cases import OTHERS, Case, assert_close, compare_cases, train_with_dropout
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout

pytestmark = pytest.mark.slow
L, PP = ParallelLayout, ParallelLayout(pp=2)
MORE = (*OTHERS, "distilbert+lora", "roberta+lora", "qwen2+lora", "opt+lora")
SCHEDULES = ("gpipe", "interleaved-1f1b", "interleaved-zero-bubble", "zbv-zero-bubble", "dualpipe-v")


def scheduled(name, schedule):
    settings = ClusterSettings(schedule=schedule, recompute=schedule == "zbv-zero-bubble")
    return Case(name, PP, settings=settings, config=(("layers", 3),))


PAIRS = [Case(name, PP, own_loss) for name in hf.NAMES for own_loss in (True, False)]
ARCHITECTURES = [Case(name, PP) for name in MORE]
SCHEDULED = [scheduled(name, schedule) for name in ("llama-tied", "bert+lora", "t5") for schedule in SCHEDULES]
QUADS = [
    Case(name, layout)
    for name in ("gpt2", "llama+lora")
    for layout in (L(pp=2, dp=2), L(pp=2, dp=2, shard=True), L(pp=2, tp=2), L(pp=4))
]


def compare_all(num_ranks, cases):
    return dict(zip(cases, zip(*launch(compare_cases, num_ranks, cases), strict=True), strict=True))


@pytest.fixture(scope="module")
def pairs():
    return compare_all(2, PAIRS)


@pytest.fixture(scope="module")
def architectures():
    return compare_all(2, ARCHITECTURES)


@pytest.fixture(scope="module")
def schedules():
    return compare_all(2, SCHEDULED)


@pytest.fixture(scope="module")
def quads():
    return compare_all(4, QUADS)


def check(results, case):
    for errors in results[case]:
        assert_close(case.name, errors)


@pytest.mark.parametrize("own_loss", [True, False])
@pytest.mark.parametrize("name", hf.NAMES)
def test_a_pipeline_trains_and_evaluates_as_one_process(pairs, name, own_loss):
    check(pairs, Case(name, PP, own_loss))


@pytest.mark.parametrize("other", MORE)
def test_other_architectures(architectures, other):
    check(architectures, Case(other, PP))


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("model", ["llama-tied", "bert+lora", "t5"])
def test_other_schedules(schedules, model, schedule):
    check(schedules, scheduled(model, schedule))


@pytest.mark.parametrize("case", QUADS, ids=lambda case: f"{case.name} {case.layout}")
def test_four_ranks(quads, case):
    check(quads, case)


def test_dropout_draws_the_same_masks_in_every_layout():
    (expected,) = launch(train_with_dropout, 1, TrainingCase("transformer"))
    for states in launch(train_with_dropout, 2, TrainingCase("transformer", PP)):
        for state, wanted in zip(states, expected, strict=True):
            assert wanted.keys() - state.keys() <= {"shared.weight"}  # an alias of T5's embeddings
            assert max(abs(state[name] - wanted[name]).max() for name in state) < 1e-6


def test_metrics_that_need_the_whole_model_are_refused():
    runs = [("llama", generated_tokens, PP), ("llama", first_hidden_state, PP)]
    for (_, generate), (_, hidden) in launch(measure_all, 2, runs):
        assert "use the model's 'generate', but in a pipeline" in generate
        assert "use output_hidden_states, but in a pipeline" in hidden


def test_prefix_tuning_is_refused_since_its_cache_skips_the_stages():
    for (message,) in launch(compare_cases, 2, [Case("llama+prefix", PP)]):
        assert "a value skips a stage's first block" in message
