"""Tensor-parallel plans of models without attention."""

import pytest
from cluster_launching import launch
from cluster_linear_cases import STACKS, compare_stacks, follow_refusal

pytestmark = pytest.mark.parity


def test_linear_stacks_are_sharded_and_match_the_unsharded_model():
    for results in launch(compare_stacks, 2):
        for name, (_, expected) in STACKS.items():
            styles, error = results[name]
            assert styles == expected, name
            assert error < 1e-12, name


def test_a_refusal_prints_a_plan_that_works():
    for message, fixed in launch(follow_refusal, 2):
        assert 'tensor_parallel={"0": "colwise_gather_output", "2": "rowwise_split_input"}' in message
        assert fixed == {"0": "colwise_gather_output", "2": "rowwise_split_input"}
