"""The two forms of a model whose task freezes nothing: as the task builds it, and with only its head trainable."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace

import numpy as np
import numpy.typing as npt

from .base_state import BaseState, use_base_state
from .interchange.assembly import encode_tensor
from .layout import Layout, Role, TensorSpec, names
from .modelfile import Model

# A smaller network can learn more as a whole than its head does on random features, even if the noise drowns it.
LEAST_BODY_VALUES = 1_000_000


def is_large_network(layout: Layout) -> bool:
    """Return whether a model freezes nothing, and has enough values for automatic settings to consider its head."""
    return not layout.of(Role.FROZEN) and layout.num_trainable >= LEAST_BODY_VALUES


def list_head_tensors(head: str) -> tuple[str, str]:
    """Return the names of the weight and the bias of the linear layer with this path."""
    return f"{head}.weight", f"{head}.bias"


def freeze_layout(layout: Layout, head: str) -> Layout:
    """Return the layout in which only the layer ``head`` trains."""
    body = set(names(layout.of(Role.TRAINABLE))) - set(list_head_tensors(head))
    tensors = tuple(replace(one, role=Role.FROZEN) if one.name in body else one for one in layout.tensors)
    return replace(layout, tensors=tensors)


def freeze_body(model: Model, head: str) -> Model:
    """Return the model in which only the layer ``head`` trains. Its ``BaseState`` tells tasks to freeze the rest."""
    layout = freeze_layout(model.layout, head)
    arrays = model.arrays()
    frozen = {tensor.name: encode_tensor(tensor, arrays[tensor.name]) for tensor in layout.of(Role.FROZEN)}
    return _mark(Model.of(layout, arrays, frozen), head)


def is_head_only_form(layout: Layout, whole: Layout) -> bool:
    """Return whether ``layout`` is ``whole``, which freezes nothing, with all but one linear layer frozen."""
    if whole.of(Role.FROZEN) or not layout.of(Role.FROZEN):
        return False
    head = _name_head(layout)
    return list_head_tensors(head)[0] in names(whole.of(Role.TRAINABLE)) and freeze_layout(whole, head) == layout


def thaw_body(model: Model, whole: Layout) -> Model:
    """Undo ``freeze_body`` for a task with the layout ``whole``. Any other model is returned as it is."""
    if not is_head_only_form(model.layout, whole):
        return model
    body = {tensor.name: _decode(tensor, model.frozen[tensor.name]) for tensor in model.layout.of(Role.FROZEN)}
    return _mark(Model.of(replace(model.layout, tensors=whole.tensors), {**model.arrays(), **body}), "")


def match_form(model: Model, other: Model) -> Model:
    """Return ``model`` in the form of ``other``, if they differ only in that."""
    if is_head_only_form(other.layout, model.layout):
        return freeze_body(model, _name_head(other.layout))
    return thaw_body(model, other.layout)


def use_form(layout: Layout) -> AbstractContextManager[None]:
    """Make tasks freeze their body within the block, if a run has frozen that of the model with this layout."""
    if not layout.of(Role.FROZEN) or not BaseState.from_json(layout.base_state).head:
        return nullcontext()
    return use_base_state(layout.base_state)


def _name_head(layout: Layout) -> str:
    return layout.of(Role.TRAINABLE)[0].name.removesuffix(".weight")


def _mark(model: Model, head: str) -> Model:
    return model.with_base_state(replace(BaseState.from_json(model.layout.base_state), head=head).to_json())


def _decode(tensor: TensorSpec, raw: bytes) -> npt.NDArray[np.floating]:
    if tensor.dtype != "bfloat16":
        return np.frombuffer(raw, tensor.dtype).reshape(tensor.shape)
    return (np.frombuffer(raw, "<u2").astype(np.uint32) << 16).view(np.float32).reshape(tensor.shape)
