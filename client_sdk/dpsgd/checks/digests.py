"""Hash the contents of batches and modules."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from ...training.batch_types import batch_leaves, batch_structure
from ...training.frozen import view_bytes
from ..model_state import local_values

_SCALARS = (str, bytes, int, float, type(None), np.generic, torch.dtype, torch.device)


class UncacheableError(Exception):
    """The result of a call cannot be cached."""


def hash_rows(value: Any, size: int = 1, batched: Sequence[bool] | None = None) -> list[bytes]:
    """Return one digest for each of the ``size`` examples of a nested batch.

    Args:
        value: Tensors and scalars in any containers.
        size: Number of examples. A single example is hashed whole, whatever its shapes.
        batched: For each leaf, whether it has one row per example. By default, every tensor does.

    Raises:
        UncacheableError: a leaf has an unknown type, requires gradients or has the wrong number of rows.
    """
    structure, leaves = repr(batch_structure(value)).encode(), batch_leaves(value)
    digests = [hashlib.sha256(structure) for _ in range(size)]
    for leaf, has_rows in zip(leaves, batched or [True] * len(leaves), strict=True):
        num_rows = size if has_rows and isinstance(leaf, Tensor) else 1
        header, data = _serialize(leaf, num_rows)
        length = len(data) // num_rows
        for index, digest in enumerate(digests):
            start = index % num_rows * length
            digest.update(header)
            digest.update(data[start : start + length])
    return [digest.digest() for digest in digests]


def hash_module(module: nn.Module, *, allow_trainable: bool = False) -> bytes:
    """Return a digest of a module's classes, parameters, buffers and Python attributes.

    Other objects count by their ``repr``. One that shows its address prevents reuse after the module is rebuilt.
    """
    digest = hashlib.sha256()
    for name, layer in module.named_modules():
        attributes = {key: value for key, value in vars(layer).items() if key not in ("_modules", "train")}
        digest.update(repr((name, type(layer), batch_structure(attributes))).encode())
        for leaf in batch_leaves(attributes):
            if isinstance(leaf, (Tensor, np.ndarray)):
                values = leaf
                if allow_trainable and isinstance(leaf, Tensor) and leaf.requires_grad:
                    digest.update(b"trainable;")
                    values = leaf.detach()
                for part in _serialize(values, 1):
                    digest.update(part)
            else:
                digest.update(f"{leaf!r};".encode(errors="backslashreplace"))
    return digest.digest()


def hash_shards(module: nn.Module) -> bytes:
    """Return a digest of this rank's tensors and of the scalar attributes. The hooks of sharding differ in each job."""
    values: list[Any] = []
    for name, layer in module.named_modules():
        values += [name, type(layer).__name__]
        for key, value in (vars(layer) | layer._parameters | layer._buffers).items():
            if isinstance(value, Tensor):
                values += [key, value.requires_grad, local_values(value)]
            elif isinstance(value, _SCALARS):
                values += [key, value]
    return hash_rows(values)[0]


def _serialize(leaf: Any, num_rows: int) -> tuple[bytes, memoryview]:
    """Return a description of one row of a leaf, and the bytes of all rows."""
    if isinstance(leaf, _SCALARS):
        return f"{leaf!r};".encode(), memoryview(b"")
    if isinstance(leaf, np.ndarray) and not leaf.dtype.hasobject:
        return f"{leaf.dtype}{leaf.shape};".encode(), memoryview(leaf.tobytes())
    if not is_plain_tensor(leaf) or (num_rows > 1 and leaf.shape[:1] != (num_rows,)):
        raise UncacheableError
    shape = (1, *leaf.shape[1:]) if num_rows > 1 else tuple(leaf.shape)
    # A tensor with one element counts as contiguous with any stride, but cannot then be viewed as bytes.
    dense = leaf if leaf.numel() > 1 else leaf.new_empty(leaf.numel()).copy_(leaf.flatten())
    return f"{leaf.dtype}{shape};".encode(), view_bytes(dense)


def is_plain_tensor(value: Any) -> bool:
    """Return whether a value is a dense CPU tensor that does not require gradients."""
    if type(value) not in (Tensor, nn.Parameter) or value.requires_grad:
        return False
    is_special = value.is_nested or value.is_quantized or value.is_conj() or value.is_neg()
    return bool(value.is_cpu and value.layout == torch.strided and not is_special)
