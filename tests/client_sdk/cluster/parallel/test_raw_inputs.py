"""A sharded model in half precision scales its raw columns before it rounds them."""

import pytest
from cluster_raw_inputs import PLACES, SCALED, scale_on_one_rank


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
@pytest.mark.parametrize("place", PLACES)
def test_sharding_does_not_round_raw_columns(place, precision):
    assert scale_on_one_rank(place, precision) == SCALED
