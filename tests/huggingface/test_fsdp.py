"""FSDP2 ranks build Hugging Face models on the meta device, and train and evaluate them like one process."""

import huggingface as hf
import pytest
from cluster_launching import launch
from cluster_tensor_cases import compare
from foedus.client_sdk.config.cluster import ParallelLayout

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", hf.NAMES)
def test_training_and_evaluation_match_one_process(name):
    result = launch(compare, 2, name, ParallelLayout(dp=2, shard=True))[0]
    assert result["loss"] < 1e-6
    assert result["update"] < (0.03 if "bf16" in name else 2e-5)
    assert result["share"] == 1
