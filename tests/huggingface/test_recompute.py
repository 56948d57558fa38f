"""Activation recomputation of Hugging Face models on padded batches, with their key-value caches enabled."""

import huggingface as hf
import pytest
from cluster_launching import launch
from cluster_pipeline_cases import Case, assert_close, compare_cases
from foedus.client_sdk.config.cluster import ClusterSettings, ParallelLayout

pytestmark = pytest.mark.slow
MORE = ("opt", "gemma2", "llama+prefix")  # prefix tuning trains the initial contents of the cache


@pytest.fixture(scope="module")
def results():
    names = (*hf.NAMES, *MORE)
    cases = [Case(name, ParallelLayout(), settings=ClusterSettings(recompute=True)) for name in names]
    return dict(zip(names, launch(compare_cases, 1, cases)[0], strict=True))


@pytest.mark.parametrize("name", hf.NAMES)
def test_recomputation_leaves_the_update_unchanged(results, name):
    assert_close(name, results[name])


@pytest.mark.parametrize("other", MORE)
def test_other_architectures(results, other):
    assert_close(other, results[other])
