"""Load a model's frozen tensors into a module's parameters, or verify the values that it was built with."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from ...core.digest_cache import FileRange, locate_mapped
from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import Tensor, nn

from ...errors import BaseUnavailable
from ...models.frozen_base import FrozenBase, describe_tensors

MAX_HASH_THREADS = 8  # each may hold a copy of one tensor from the GPU


def locate_parameters(parameters: Mapping[str, Tensor]) -> dict[str, FileRange]:
    """Return the file ranges of the parameters that are unmodified views of mapped files, as ``from_pretrained``'s."""
    return locate_mapped(list_mapped_buffers(parameters))


def list_mapped_buffers(tensors: Mapping[str, Tensor]) -> dict[str, tuple[int, int]]:
    """Return the address and size of each tensor that may be a contiguous range of a mapped file."""
    return {
        name: (tensor.data_ptr(), tensor.nbytes)
        for name, tensor in tensors.items()
        if type(tensor) in (Tensor, nn.Parameter)
        and tensor.layout == torch.strided
        and _may_be_mapped(tensor)
        and tensor.is_contiguous()
        and not (tensor.is_neg() or tensor.is_conj())
    }


def load_frozen(
    parameters: Mapping[str, Tensor], frozen: Mapping[str, bytes], sources: Mapping[str, FileRange]
) -> None:
    """Make the detached ``parameters`` equal ``frozen``, holding no second copy of the base.

    The parameters of a named base are verified after every build. ``sources`` comes from ``locate_parameters``, before
    any move to another device. A parameter is hashed unless its source is unchanged since an earlier verification.

    Raises:
        BaseUnavailable: a parameter differs from a tensor that is only named, or a stored tensor is damaged.
    """
    base = frozen if isinstance(frozen, FrozenBase) else None
    mapped = [name for name, parameter in parameters.items() if _may_be_mapped(parameter)]  # before any NumPy view
    intact: set[str] = set()  # writing equal values would turn a mapped file into a copy
    if base is not None:
        included = {name: parameters[name] for name in mapped if name in base.included}
        intact = included.keys() - _list_different(included, base, sources)
    kept = {}
    for name, parameter in parameters.items():
        if name in intact or not parameter.numel():
            continue
        if base is not None and not base.holds(name):
            kept[name] = parameter
            continue
        in_place = parameter.device.type == "cpu" and parameter.is_contiguous()
        target = parameter if in_place else torch.empty(parameter.shape, dtype=parameter.dtype)
        if base is None:
            view_bytes(target)[:] = frozen[name]
        else:
            base.read_into(name, view_bytes(target))
        if not in_place:
            parameter.copy_(target)
    if base is None:
        return
    if different := _list_different(kept, base, sources):
        raise base.mismatch_error(different)
    if base.rechecks is not None:
        versions = {name: (parameters[name], parameters[name]._version) for name in mapped}
        base.rechecks.append(partial(_require_unchanged, versions, base, sources))


def view_bytes(tensor: Tensor) -> memoryview:
    """Return a tensor's bytes, sharing the memory of a contiguous CPU tensor."""
    return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data


def _list_different(parameters: Mapping[str, Tensor], base: FrozenBase, sources: Mapping[str, FileRange]) -> list[str]:
    def verify(name: str) -> bool:
        return base.verify(name, sources.get(name), partial(view_bytes, parameters[name]))

    with ThreadPoolExecutor(min(MAX_HASH_THREADS, torch.get_num_threads())) as threads:
        return [name for name, matches in zip(parameters, threads.map(verify, parameters), strict=True) if not matches]


def _may_be_mapped(tensor: Tensor) -> bool:
    """Return whether a tensor's memory comes from outside PyTorch's allocator, as that of a mapped file does."""
    return tensor.device.type == "cpu" and not tensor.untyped_storage().resizable()


def _require_unchanged(
    mapped: Mapping[str, tuple[Tensor, int]], base: FrozenBase, sources: Mapping[str, FileRange]
) -> None:
    """Hash the mapped parameters whose files may have changed, except those that the task modified (``max_norm``)."""
    untouched = {
        name: tensor
        for name, (tensor, version) in mapped.items()
        if tensor._version == version and not (name in sources and sources[name].file.is_current())
    }
    if changed := _list_different(untouched, base, {}):
        raise BaseUnavailable(
            f"the frozen {describe_tensors(changed)} changed during the job",
            hint="do not overwrite the files of a pretrained model while the site uses them",
        )
