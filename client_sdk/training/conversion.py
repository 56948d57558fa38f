"""Conversion between a PyTorch module and a ``Model``.

Parameters are trainable if they require gradients, otherwise frozen. Floating-point buffers are averaged, and integer
buffers such as ``num_batches_tracked`` are counters. Tied weights appear once, under their first name. Non-persistent
buffers stay at the site; see ``base_state`` for the check of those in a frozen base.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cache
from typing import Any

import numpy as np
import numpy.typing as npt

from ...core.extras import explain_imports

with explain_imports():
    import torch
    from torch import Tensor, nn
    from torch.nn.modules.loss import _Loss
    from torch.nn.parameter import is_lazy

from ...errors import ConfigError, InvalidUpdate
from ...models.frozen_base import view_base
from ...models.layout import Layout, Role, TensorSpec, first_not_finite
from ...models.modelfile import Model
from .base_state import is_wrapper
from .frozen import load_frozen, locate_parameters, view_bytes

log = logging.getLogger(__name__)

HALF = frozenset({torch.float16, torch.bfloat16})

_expected_tensors: ContextVar[tuple[TensorSpec, ...] | None] = ContextVar("expected_tensors", default=None)


@contextmanager
def without_weights(layout: Layout | None) -> Iterator[None]:
    """Declare that the weights of a module built in the block are discarded. ``layout`` is its layout, if known."""
    token = _expected_tensors.set(layout.tensors if layout else ())
    try:
        yield
    finally:
        _expected_tensors.reset(token)


def get_expected_tensors() -> tuple[TensorSpec, ...] | None:
    """Return the tensors of the layout that was given to ``without_weights``, or None if the weights are needed."""
    return _expected_tensors.get()


def needs_weights() -> bool:
    """Return False while a split learning site builds its model, whose weights then come from the split worker.

    A model function can use this to skip downloading or reading a checkpoint.
    """
    return get_expected_tensors() is None


def module_to_layout(module: nn.Module) -> Layout:
    """Return the module's layout, with tensors named as in its ``state_dict``.

    Raises:
        ConfigError: nothing is trainable, a dtype is unsupported, or a lazy parameter is uninitialised.
    """
    return Layout(
        tuple(
            TensorSpec(name, tuple(tensor.shape), str(tensor.dtype).removeprefix("torch."), role)
            for name, tensor, role in _federated_tensors(module)
        )
    )


def load_model(module: nn.Module, model: Model, *, device: torch.device | None = None) -> None:
    """Copy the weights of ``model`` into ``module``, converting them to the module's dtypes.

    A frozen tensor that the model only names by digest must already be in the module, and is verified there.
    With ``device``, the module is moved there first.

    Raises:
        BaseUnavailable: the module holds other values for such a tensor, or its stored copy is damaged.
    """
    sources = locate_parameters(frozen_parameters(module)) if model.base is not None else {}
    if device is not None:
        module.to(device)
    load_trained(module, model)
    load_frozen(frozen_parameters(module), model.frozen, sources)


def load_trained(module: nn.Module, model: Model) -> None:
    """Copy the trainable parameters and the buffers of ``model`` into ``module``."""
    arrays = model.arrays()
    for prefix, loss in module.named_modules():
        for name, own in loss.named_buffers(prefix) if isinstance(loss, _Loss) else ():
            if name in arrays and not np.allclose(own.float().cpu().numpy(), arrays[name], rtol=0.01):
                _warn_of_loss_buffer(name)
    with torch.no_grad():
        for name, tensor, role in _federated_tensors(module):
            if role is not Role.FROZEN:
                tensor.copy_(torch.from_numpy(np.require(arrays[name], requirements=("C", "A", "W"))))


@cache
def _warn_of_loss_buffer(name: str) -> None:
    log.warning(
        "The loss's weights %r are a buffer of the model, so the run's values replace those computed here. "
        "To keep a site's own, register them with persistent=False and pass them to a functional loss. "
        "Under DP-SGD, they must not be computed from the site's records.",
        name,
    )


def frozen_parameters(module: nn.Module) -> dict[str, Tensor]:
    """Return the module's frozen parameters by name."""
    return {name: tensor.detach() for name, tensor, role in _federated_tensors(module) if role is Role.FROZEN}


def module_to_model(module: nn.Module, layout: Layout, received: Model | None = None) -> Model:
    """Copy the module's weights into a ``Model``.

    Half-precision parameters were rounded when ``received`` was loaded. They are exported as received + (trained −
    rounded received), so that rounding does not count as an update.

    Raises:
        InvalidUpdate: a trainable value or a buffer is not finite.
    """
    if received is not None:
        return Model.of(layout, _export_arrays(module, received.arrays()), received.frozen)
    frozen = {name: bytes(raw) for name, raw in view_frozen(module).items()}
    return Model.of(layout, _export_arrays(module, {}), frozen)


def view_module(module: nn.Module, layout: Layout) -> Model:
    """Like ``module_to_model``, but share a large frozen base with the module, which must leave it unchanged."""
    return Model.of(layout, _export_arrays(module, {}), view_base(layout, view_frozen(module)))


def view_frozen(module: nn.Module) -> dict[str, memoryview]:
    """Return views of the bytes of the module's frozen parameters by name."""
    return {name: view_bytes(tensor) for name, tensor in frozen_parameters(module).items()}


def _export_arrays(module: nn.Module, before: Mapping[str, npt.NDArray[Any]]) -> dict[str, npt.NDArray[Any]]:
    arrays: dict[str, npt.NDArray[Any]] = {}
    for name, tensor, role in _federated_tensors(module):
        if role is Role.FROZEN:
            continue
        value = tensor.detach().cpu()
        if role is Role.COUNTER:
            arrays[name] = value.to(torch.int64).numpy()
        else:
            arrays[name] = export_values(name, value, before.get(name) if role is Role.TRAINABLE else None)
    return arrays


def export_values(name: str, trained: Tensor, before: npt.NDArray[np.float32] | None) -> npt.NDArray[np.float32]:
    """Convert a trained CPU tensor to float32, possibly sharing its memory; raise InvalidUpdate if it is not finite.

    If the received values ``before`` are given, half-precision rounding is removed as in ``module_to_model``.
    """
    values: npt.NDArray[np.float32] = trained.float().numpy()
    if before is not None and trained.dtype in HALF:
        rounded = torch.from_numpy(np.array(before)).to(trained.dtype).float().numpy()
        values = before + (values - rounded)
    if first_not_finite(values) is not None:
        raise InvalidUpdate(
            f"tensor {name!r} holds values that are not finite",
            hint="lower the learning rate, or look for broken examples in the data",
        )
    return values


def _federated_tensors(module: nn.Module) -> Iterator[tuple[str, Tensor, Role]]:
    for name, parameter in module.named_parameters():
        if is_lazy(parameter):
            raise ConfigError(
                f"parameter {name!r} is lazy and has no shape yet",
                hint="run one batch through the model when building it",
            )
        if is_wrapper(parameter) and not parameter.requires_grad:
            continue  # it has no bytes of its own, so ``base_state`` covers it
        yield name, parameter, Role.TRAINABLE if parameter.requires_grad else Role.FROZEN
    persistent = module.state_dict().keys()
    for name, buffer in module.named_buffers():
        if name in persistent and not is_wrapper(buffer):
            yield name, buffer, Role.BUFFER if buffer.is_floating_point() else Role.COUNTER
