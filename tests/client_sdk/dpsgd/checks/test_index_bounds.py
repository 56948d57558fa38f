"""The bounds check rejects exactly the values that PyTorch rejects on a CPU, before the operation runs."""

import pytest
import torch
from foedus.client_sdk.dpsgd.checks.index_bounds import BoundsCheck
from torch.nn import functional

TABLE = torch.rand(3, 4)
OPERATIONS = {
    "embedding": lambda i: functional.embedding(i, TABLE),
    "bag": lambda i: functional.embedding_bag(i[None], TABLE),
    "class": lambda i: functional.cross_entropy(TABLE[:1], i, ignore_index=5),
    "pixel": lambda i: functional.cross_entropy(TABLE[:1, :, None, None], i[None, None]),
    "gather": lambda i: TABLE.gather(-1, i[None]),
    "scatter": lambda i: TABLE.clone().scatter_(0, i[None], 1.0),
    "select": lambda i: TABLE.index_select(0, i),
    "index": lambda i: TABLE[:, i],
    "after-a-mask": lambda i: TABLE[torch.tensor([True, False, False]), i],
    "put": lambda i: TABLE.clone().index_put_((i,), torch.tensor(1.0)),
    "probability": lambda i: functional.binary_cross_entropy(i.float(), torch.ones(1)),
}


@pytest.mark.parametrize("name", OPERATIONS)
def test_values_are_rejected_as_on_a_cpu(name):
    for value in range(-5, 7):
        index = torch.tensor([value])
        try:
            expected = OPERATIONS[name](index)
        except (IndexError, RuntimeError):
            with pytest.raises(IndexError, match="an argument of"), BoundsCheck():
                OPERATIONS[name](index)
        else:
            with BoundsCheck():
                torch.testing.assert_close(OPERATIONS[name](index), expected, equal_nan=True)
