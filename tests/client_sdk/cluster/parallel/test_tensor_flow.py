"""Tensor-parallel plans that are derived from the data flow between linear layers."""

import pytest
from cluster_launching import launch
from cluster_linear_cases import STACKS, compare_stacks

pytestmark = pytest.mark.parity


def test_linear_stacks_are_sharded_and_match_the_unsharded_model():
    for results in launch(compare_stacks, 2):
        for name, (_, expected) in STACKS.items():
            styles, error = results[name]
            assert styles == expected, name
            assert error < 1e-12, name
