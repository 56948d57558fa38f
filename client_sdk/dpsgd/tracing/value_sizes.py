"""Rewrite the operators that read values, or whose result has a size that depends on them.

Each rewrite reads one scalar, which becomes a condition of the graph. It returns NotImplemented to keep the operator.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, Protocol

import torch
from torch import Tensor


class Recorder(Protocol):
    """The methods of ``recording.Recorder`` that this module calls."""

    def remember(self, purpose: str, tensor: Tensor, compute: Callable[[], Any]) -> Any: ...

    def require_zero(self, flag: Tensor) -> None: ...


_aten: Any = torch.ops.aten


def _find_places(recorder: Recorder, mask: Tensor) -> list[Tensor]:
    """Return the coordinates of the values that are not zero."""

    def find() -> list[Tensor]:
        is_set = (mask != 0).reshape(-1)
        places = _aten.sort(is_set.to(torch.uint8), stable=True, descending=True)[1][: int(is_set.sum())]
        coordinates = []
        for size in reversed(mask.shape[1:]):
            coordinates.append(places % size)
            places = places // size
        return [places, *reversed(coordinates)]

    places: list[Tensor] = recorder.remember("places", mask, find)
    return places


def _is_mask(index: Tensor | None) -> bool:
    return index is not None and index.dtype in (torch.bool, torch.uint8)


def _expand_masks(recorder: Recorder, values: Tensor, indices: Sequence[Any]) -> list[Tensor | None]:
    expanded: list[Tensor | None] = []
    for index in indices:
        if _is_mask(index) and index.shape != values.shape[len(expanded) :][: index.dim()]:
            raise IndexError(f"a mask of shape {tuple(index.shape)} does not match the shape {tuple(values.shape)}")
        expanded += _find_places(recorder, index) if _is_mask(index) else [index]
    return expanded


def _index(recorder: Recorder, values: Tensor, indices: Sequence[Any]) -> Any:
    if not any(map(_is_mask, indices)):
        return NotImplemented
    return _aten.index.Tensor(values, _expand_masks(recorder, values, indices))


def _put(recorder: Recorder, target: Tensor, indices: Sequence[Any], values: Tensor, *options: bool) -> Any:
    if not any(map(_is_mask, indices)):
        return NotImplemented
    *leading, mask = indices
    if values.numel() == 1 and not any(options[:1]) and all(index is None for index in leading):
        mask = mask.bool().view(*mask.shape, *[1] * (target.dim() - len(leading) - mask.dim()))
        return target.copy_(torch.where(mask, values.reshape(()).to(target), target))
    return _aten.index_put_.default(target, _expand_masks(recorder, target, indices), values, *options[:1])


def _put_in_copy(recorder: Recorder, target: Tensor, indices: Sequence[Any], *others: Any) -> Any:
    return _put(recorder, target.clone(), indices, *others) if any(map(_is_mask, indices)) else NotImplemented


def _select(recorder: Recorder, values: Tensor, mask: Tensor) -> Any:
    shape = torch.broadcast_shapes(values.shape, mask.shape) or (1,)  # type: ignore[no-untyped-call]
    return _index(recorder, values.expand(shape), [mask.expand(shape)])


def _check_errors(recorder: Recorder, info: Tensor, *_args: Any, **_kwargs: Any) -> None:
    recorder.require_zero(info.any())


REWRITES: dict[str, Callable[..., Any]] = {
    "index": _index,
    "index_put": _put_in_copy,
    "index_put_": _put,
    "_index_put_impl_": _put,
    "masked_select": _select,
    "nonzero": lambda recorder, mask: torch.stack(_find_places(recorder, mask), 1) if mask.dim() else NotImplemented,
    "equal": lambda _, one, other: one.shape == other.shape and bool((one == other).all()),
    "allclose": lambda _, *args, **kwargs: bool(torch.isclose(*args, **kwargs).all()),
    "_is_all_true": lambda _, flags: flags.all(),
    "_is_any_true": lambda _, flags: flags.any(),
    "_linalg_check_errors": _check_errors,
}
