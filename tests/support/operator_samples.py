"""Save PyTorch's own sample arguments for the named functions: ``python operator_samples.py FILE NAME...``.

This is a script because importing PyTorch's test helpers changes global settings. They need the package expecttest.
"""

import sys
from itertools import islice

import torch
from torch.testing._internal.common_methods_invocations import op_db
from torch.utils._pytree import tree_leaves

MOST_READ, MOST_VALUES = 200, 2000


def is_small_and_dense(arguments):
    tensors = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, torch.Tensor)]
    is_dense = all(tensor.layout == torch.strided and not tensor.is_complex() for tensor in tensors)
    return is_dense and 1 < max((tensor.numel() for tensor in tensors), default=0) <= MOST_VALUES


def list_samples(name):
    for op in op_db:
        if {name, f"nn.functional.{name}"} & {op.name, *(alias.name for alias in op.aliases)}:
            dtype = torch.float32 if torch.float32 in op.supported_dtypes("cpu") else torch.int64
            torch.manual_seed(0)
            for sample in islice(op.sample_inputs_func(op, "cpu", dtype, False), MOST_READ):
                yield (sample.input, *sample.args), sample.kwargs


if __name__ == "__main__":
    samples = {name: list(filter(is_small_and_dense, list_samples(name))) for name in sys.argv[2:]}
    torch.save(samples, sys.argv[1], pickle_protocol=4)
