"""Tensor parallelism shards the blocks of Hugging Face models, and trains and evaluates them like one process."""

import huggingface as hf
import numpy as np
import pytest
from cluster_launching import launch
from cluster_tensor_cases import OTHERS, compare, train_with_dropout
from foedus.client_sdk.config.cluster import ParallelLayout

pytestmark = pytest.mark.slow

ARCHITECTURES = (*OTHERS, "opt+lora", "qwen3+lora", "odd-heads+lora")
# Matrices outside the blocks and the vocabulary, and adapters on replicated activations.
REPLICATED = ("lora_", "embeddings.", "wpe", "embed_positions", "pooler", "classifier", "transform.dense")
REPLICATED += ("relative_attention_bias",)  # T5's attention gathers its heads


def check(name, layout):
    result, is_half = launch(compare, layout.num_ranks, name, layout)[0], "bf16" in name
    assert result["loss"] < (1e-3 if is_half else 1e-6)
    assert result["update"] < (0.03 if is_half else 2e-5)
    whole = [key for key in result["whole"] if "word_embeddings" in key or not any(part in key for part in REPLICATED)]
    # With shard, FSDP alone divides a vocabulary of odd size.
    assert whole == ([key for key in whole if "wte" in key or "embed_tokens" in key] if layout.shard else [])


@pytest.mark.parametrize("name", hf.NAMES)
def test_training_and_evaluation_match_one_process(name):
    check(name, ParallelLayout(tp=2))


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_other_architectures_match_one_process(architecture):
    check(architecture, ParallelLayout(tp=2))


@pytest.mark.parametrize("layout", [ParallelLayout(tp=4), ParallelLayout(dp=2, tp=2, shard=True)], ids=["tp4", "fsdp"])
@pytest.mark.parametrize("case", ["gpt2", "llama-tied+lora"])
def test_four_ranks_match_one_process(case, layout):
    """With tp = 4, Llama has fewer key-value heads than ranks."""
    check(case, layout)


def test_dropout_masks_match_one_process():
    expected = launch(train_with_dropout, 1, ParallelLayout())[0]
    for name, update in launch(train_with_dropout, 2, ParallelLayout(tp=2))[0].items():
        assert np.linalg.norm(update - expected[name]) < 2e-5 * np.linalg.norm(update), name
