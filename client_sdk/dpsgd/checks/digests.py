"""Hash the contents of batches and modules. The digests are valid only within one process."""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from typing import Any

import numpy as np
import torch
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from torch import Tensor, nn

from ....core.class_names import get_run_labels
from ....core.parameters import current_parameters
from ...training.batch_types import batch_leaves, batch_structure
from ...training.frozen import view_bytes
from ..gradients.model_state import local_values

_SCALARS = (str, bytes, int, float, type(None), np.generic, torch.dtype, torch.device)
_PLAIN = frozenset({bool, int, float, str, type(None)})
_UNHASHED = frozenset({"_modules", "_parameters", "_buffers", "train", "_flat_weight_refs"})  # the last shows addresses
_GMAC = AESGCM(AESGCM.generate_key(128))
_MAX_UNSHORTENED_BYTES = 1024
_BLOCK_BYTES = 1 << 30
_TABLES = frozenset({dict, OrderedDict, set})


class UncacheableError(Exception):
    """The result of a call cannot be cached."""


def describe_settings() -> str:
    """Return the settings of the running job that a task's code can read."""
    return repr((dict(current_parameters()), get_run_labels()))


def hash_batch(value: Any) -> bytes:
    """Return a digest of tensors and scalars in any containers.

    Raises:
        UncacheableError: a leaf has an unknown type, requires gradients or is not on the host.
    """
    return hash_rows(value, 1)[0]


def hash_rows(stacked: Any, size: int) -> list[bytes]:
    """Like ``hash_batch``, for each of the ``size`` rows that all tensors have. Other values count for every row."""
    digests = [hashlib.sha256(repr(batch_structure(stacked)).encode())]
    digests += [digests[0].copy() for _ in range(size - 1)]
    for leaf in batch_leaves(stacked):
        num_rows = size if isinstance(leaf, Tensor) else 1
        header, data = _serialize(leaf, num_rows)
        length = len(data) // num_rows
        for row, digest in enumerate(digests):
            start = row % num_rows * length
            digest.update(header + _shorten(data[start : start + length]))
    return [digest.digest() for digest in digests]


def hash_module(module: nn.Module, *, parameters: bool = True) -> bytes:
    """Return a digest of a module's classes, Python attributes, buffers and, optionally, its parameters' values.

    Other objects count by their ``repr``. One that shows its address prevents reuse after the module is rebuilt.

    Raises:
        UncacheableError: a layer is scripted, so its state is not among its attributes, or a tensor cannot be hashed.
    """
    digest = hashlib.sha256()
    for name, layer in module.named_modules():
        if isinstance(layer, torch.jit.ScriptModule):
            raise UncacheableError
        described: list[object] = [name, type(layer)]
        for key, value in (vars(layer) | layer._parameters | layer._buffers).items():
            if type(value) in _PLAIN:
                described += [key, value]
            elif key not in _UNHASHED and not (type(value) in _TABLES and not value):  # most tables are empty
                leaves = (_describe_leaf(leaf, parameters=parameters) for leaf in batch_leaves(value))
                described += [key, batch_structure(value), *leaves]
        digest.update(repr(described).encode(errors="backslashreplace"))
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
    return hash_batch(values)


def _describe_leaf(leaf: Any, *, parameters: bool) -> object:
    if isinstance(leaf, nn.Parameter) and not parameters:
        return leaf.requires_grad
    if isinstance(leaf, Tensor):
        header, data = _serialize(leaf.detach() if parameters else leaf.detach().cpu(), 1)
        return leaf.requires_grad, header, _shorten(data)
    return hash_batch(leaf) if isinstance(leaf, np.ndarray) else leaf


def _shorten(data: memoryview) -> bytes:
    """Replace long data with its GMAC, which is several times faster than SHA-256.

    The key is secret and no tag leaves the process, so nobody can choose two values that collide.
    """
    if len(data) <= _MAX_UNSHORTENED_BYTES:
        return bytes(data)
    blocks = (data[start : start + _BLOCK_BYTES] for start in range(0, len(data), _BLOCK_BYTES))
    return b"".join(_GMAC.encrypt(bytes(12), b"", block) for block in blocks)


def _serialize(leaf: Any, num_rows: int) -> tuple[bytes, memoryview]:
    """Return a description of one row of a leaf, and the bytes of all rows."""
    if isinstance(leaf, _SCALARS):
        return f"{leaf!r};".encode(), memoryview(b"")
    if isinstance(leaf, np.ndarray) and not leaf.dtype.hasobject:
        return f"{leaf.dtype}{leaf.shape};".encode(), memoryview(leaf.tobytes())
    if not is_plain_tensor(leaf):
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
