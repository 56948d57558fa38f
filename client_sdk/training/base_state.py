"""Fingerprints of the state of a frozen base that is not among a model file's tensors.

Such state, as QLoRA's scales, comes from the site's own checkpoint. A model file cannot replace it, so it must match.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable, Iterator, Mapping

import numpy as np

from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import Tensor, nn
    from torch.nn.modules.loss import _Loss

from ...models.base_state import MAX_BUFFERS, NUM_PROJECTIONS, BaseState, get_run_base_state, raise_difference
from ...models.layout import Layout
from .standardize import list_layers

MAX_DEPTH = 6  # of nested containers and objects
_BLOCK = 1 << 20  # values
_LIBRARIES = ("transformers.", "transformers_modules.", "timm.", "diffusers.", "torchtune.")


def read_base_state(module: nn.Module) -> BaseState:
    """Return the fingerprints of a module that has just been built."""
    digest, is_empty = hashlib.sha256(), True
    for name, value in sorted(_list_exact_state(module), key=lambda pair: pair[0]):
        for part in _encode(value, MAX_DEPTH):
            digest.update(name.encode())
            digest.update(part)
            is_empty = False
    buffers = {name: _project(buffer) for name, buffer in [*_list_base_buffers(module)][:MAX_BUFFERS]}
    names = [name.casefold() for layer in list_layers(module) for name in layer.names]
    columns = hashlib.sha256("\0".join(names).encode()).hexdigest() if names else ""
    return BaseState("" if is_empty else digest.hexdigest(), buffers, columns=columns)


def require_base_state(module: nn.Module, layout: Layout) -> None:
    """Raise BaseUnavailable if a module that has just been built lacks the fingerprints of a model or of its run."""
    if expected := layout.base_state or get_run_base_state():
        raise_difference(BaseState.from_json(expected).describe_difference(read_base_state(module)))


def is_wrapper(tensor: Tensor) -> bool:
    """Return whether a tensor keeps its values in inner tensors, as torchao's do. FSDP's shards do not count."""
    return hasattr(tensor, "__tensor_flatten__") and not hasattr(tensor, "device_mesh")


def _list_exact_state(module: nn.Module) -> Iterator[tuple[str, object]]:
    """Yield the ``state_dict`` entries that are neither parameters nor buffers, and the state of tensor subclasses."""
    tensors = dict(module.named_parameters(remove_duplicate=False)) | dict(module.named_buffers(remove_duplicate=False))
    addresses = {tensor.data_ptr() for tensor in tensors.values() if _is_plain(tensor)}
    modules = dict(module.named_modules(remove_duplicate=False))
    for name, value in module.state_dict().items():
        if name in tensors:
            continue
        if isinstance(value, Tensor) and _is_plain(value) and value.data_ptr() in addresses:
            continue  # a hook has only renamed it
        owner = name
        while owner not in modules:
            owner = owner.rpartition(".")[0]
        parameters = [*modules[owner].parameters()]
        if not parameters or _has_frozen(parameters):
            yield name, value
    for name, tensor in tensors.items():
        if tensor.requires_grad or type(tensor) in (Tensor, nn.Parameter):
            continue
        yield name, tensor if is_wrapper(tensor) else _read_attributes(tensor)


def _list_base_buffers(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """Yield the non-persistent buffers of a library's layers, inside the submodules that have frozen parameters.

    The others may be the site's own, such as its class weights. A comparison would test a guess of its records.
    """
    persistent, root = module.state_dict().keys(), getattr(module, "_orig_mod", module)
    parts = [child for child in root.children() if _has_frozen(child.parameters())]
    owners = {owner for part in parts for owner in part.modules() if _is_library_layer(owner)}
    for name, buffer in module.named_buffers():
        is_base = name not in persistent and module.get_submodule(name.rpartition(".")[0]) in owners
        if is_base and _is_plain(buffer) and buffer.numel():
            yield name, buffer


def _is_library_layer(module: nn.Module) -> bool:
    """Return whether a module is a layer of a model library. Users add buffers to whole models and torch's modules."""
    kind = type(module)
    if issubclass(kind, _Loss) or hasattr(kind, "from_pretrained") or hasattr(kind, "forward_features"):
        return False
    return kind.__module__.startswith(_LIBRARIES) and ".loss" not in kind.__module__


def _has_frozen(parameters: Iterable[nn.Parameter]) -> bool:
    return not all(parameter.requires_grad for parameter in parameters)


def _is_plain(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not (tensor.is_meta or tensor.is_quantized or is_wrapper(tensor))


def _read_attributes(value: object) -> dict[str, object]:
    """Return an object's attributes, without the flags and texts that describe its history or its device."""
    attributes = getattr(value, "__dict__", {})
    return {name: one for name, one in attributes.items() if not isinstance(one, bool | str)}


def _encode(value: object, depth: int) -> Iterator[bytes | memoryview]:
    """Yield the bytes that identify a value in any process."""
    if not depth or value is None or callable(value):  # a parameter may refer to its module
        return
    if isinstance(value, Tensor):
        yield from _encode_tensor(value, depth)
    elif isinstance(value, np.ndarray | np.generic):
        yield from _encode(value.tolist(), depth) if value.dtype.hasobject else [value.tobytes()]
    elif isinstance(value, int | float | complex | str | bytes | torch.dtype):
        yield repr(value).encode()
    elif hasattr(value, "getvalue"):  # Transformer Engine's extra state is a BytesIO
        yield value.getvalue()
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            for part in _encode(value[key], depth - 1):
                yield str(key).encode()
                yield part
    elif isinstance(value, list | tuple | set | frozenset):
        for one in value if isinstance(value, list | tuple) else sorted(value, key=str):
            yield from _encode(one, depth - 1)
    else:
        yield from _encode(_read_attributes(value), depth - 1)


def _encode_tensor(tensor: Tensor, depth: int) -> Iterator[bytes | memoryview]:
    yield f"{tensor.dtype}{tuple(tensor.shape)}".encode()
    if is_wrapper(tensor):
        names, context = tensor.__tensor_flatten__()  # type: ignore[attr-defined]
        yield from _encode([[getattr(tensor, name) for name in names], context], depth + 1)
    elif not tensor.is_meta:
        dense = tensor.dequantize() if tensor.is_quantized else tensor.to_dense()
        yield dense.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def _project(buffer: Tensor) -> tuple[float, ...]:
    """Return a buffer's norm and its products with fixed vectors.

    Unlike a digest, these can be compared with a tolerance: machines round a computed table differently.
    """
    values = buffer.detach().cpu()
    values = (torch.view_as_real(values.resolve_conj()) if values.is_complex() else values).reshape(-1)
    squared, products = 0.0, np.zeros(NUM_PROJECTIONS)
    for start in range(0, len(values), _BLOCK):
        # A mask holds -inf or the lowest value of its dtype.
        block = np.clip(np.nan_to_num(values[start : start + _BLOCK].double().numpy()), -1e30, 1e30)
        bits = hashlib.shake_128(b"foedus/base-state/%d" % start).digest(NUM_PROJECTIONS * len(block))
        weights = np.frombuffer(bits, np.int8).reshape(NUM_PROJECTIONS, -1)
        squared += float(block @ block)
        products += [block @ row / 128 for row in weights]
    return tuple(float(f"{value:.8g}") for value in (squared**0.5, *products))
