"""Hooks that capture each layer's activations and backprops for ghost clipping. ``_B`` marks a batch of B examples."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge

from ...errors import ConfigError
from .clipping import full_precision
from .layer_rules import has_rule, layer_gradient, validate_norm_layers
from .per_sample_gradients import PerSampleGradient, sum_gradients

_HALF = (torch.float16, torch.bfloat16)


class LayerView(Protocol):
    """Access to a layer's tensors, which may be sharded across ranks."""

    def input(self, given: Tensor) -> Tensor:
        """Convert a layer's input to the activations that its rule expects, [B, ...]."""
        ...

    def gradient(self, module: nn.Module, own: str, input_B: Tensor, grad: Tensor) -> PerSampleGradient:
        """Return the per-sample gradients of the parameter named ``own``, given the output gradient ``grad``."""
        ...


class LocalView:
    """A LayerView for a model that is not sharded."""

    def input(self, given: Tensor) -> Tensor:
        return given

    def gradient(self, module: nn.Module, own: str, input_B: Tensor, grad: Tensor) -> PerSampleGradient:
        return layer_gradient(module, own, upcast_half(input_B), upcast_half(grad))


@dataclass(frozen=True, slots=True)
class _LayerCall:
    """One forward call of a layer.

    ``edge`` locates its output in the autograd graph, even after in-place changes. ``names`` maps the local names of
    its trainable parameters to their full names.
    """

    module: nn.Module
    names: Mapping[str, str]
    input_B: Tensor
    version: int
    edge: GradientEdge


def capture_gradients(
    model: nn.Module,
    losses: Callable[[], Tensor],
    size: int,
    view: LayerView = LocalView(),  # noqa: B008  (stateless)
) -> dict[str, PerSampleGradient]:
    """Return the per-sample gradients of ``size`` examples by parameter name, omitting unused parameters.

    ``losses`` runs the model and returns per-sample losses or their sum. Every layer must be batch-first; embedding
    indices with a batch dimension of 1 are broadcast. The backward pass differentiates only layer outputs, so no
    unclipped weight gradient is accumulated. Half precision is upcast to float32.

    Raises:
        ConfigError: a trainable parameter has no layer rule or is used outside its layer, a layer mixes examples or is
            not batch-first, its input is later modified in place, or the model uses reentrant checkpointing.
    """
    names = {id(p): name for name, p in model.named_parameters() if p.requires_grad}
    validate_norm_layers(model)
    uses: list[_LayerCall] = []
    with _record_calls(model, names, uses, size, view):
        loss = losses().sum()
    _check_uses(loss, names, uses)
    if not uses or not loss.requires_grad:
        return {}
    grads = torch.autograd.grad(loss, [use.edge for use in uses], allow_unused=True)
    with torch.no_grad(), full_precision(loss.device):
        gradients = _collect_gradients(uses, grads, size, view)
        return {name: sum_gradients(parts) for name, parts in gradients.items()}


@contextmanager
def _record_calls(
    model: nn.Module, names: dict[int, str], uses: list[_LayerCall], size: int, view: LayerView
) -> Iterator[None]:
    """Record calls of trainable layers in ``uses``. Parameters swapped in during a call are added to ``names``."""

    def broadcast_ids(_module: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...] | None:
        ids = inputs[0] if inputs else None
        return (ids.expand(size, *ids.shape[1:]),) if ids is not None and ids.dim() > 1 and len(ids) == 1 else None

    def capture(
        own: Mapping[str, str], module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Tensor
    ) -> None:
        names.update((id(module.get_parameter(short)), name) for short, name in own.items())
        if output.requires_grad:
            input_B = view.input(args[0] if args else kwargs["input"]).detach()
            uses.append(_LayerCall(module, own, input_B, input_B._version, get_gradient_edge(output)))

    handles = []
    try:
        for path, module in model.named_modules():
            own = {short: names[id(p)] for short, p in module.named_parameters(recurse=False) if id(p) in names}
            if not own:
                continue
            if not has_rule(module):
                first = next(iter(own.values()))
                raise ConfigError(
                    f"ghost clipping does not support {type(module).__name__} (layer {path!r}, parameter {first!r})",
                    hint='freeze it, replace it, or use clipper = "auto" without shard and tp',
                )
            if isinstance(module, nn.Embedding):
                handles.append(module.register_forward_pre_hook(broadcast_ids))
            handles.append(module.register_forward_hook(partial(capture, own), prepend=True, with_kwargs=True))
        yield
    finally:
        for handle in handles:
            handle.remove()


def _collect_gradients(
    uses: list[_LayerCall], grads: tuple[Tensor | None, ...], size: int, view: LayerView
) -> dict[str, list[PerSampleGradient]]:
    gradients: dict[str, list[PerSampleGradient]] = {}
    for use, grad_B in zip(uses, grads, strict=True):
        if grad_B is None:
            continue
        if use.input_B._version != use.version:
            raise ConfigError(
                f"DP-SGD: the input of a {type(use.module).__name__} was changed in place after the call: "
                "clone it first"
            )
        for own, name in use.names.items():
            if len(use.input_B) != size or len(grad_B) != size:
                raise ConfigError(
                    f"DP-SGD: the layer of {name!r} got {len(use.input_B)} rows for {size} examples: "
                    "make it batch-first"
                )
            gradients.setdefault(name, []).append(view.gradient(use.module, own, use.input_B, grad_B))
    return gradients


def upcast_half(values: Tensor) -> Tensor:
    """Convert float16 and bfloat16 to float32, and leave other dtypes unchanged."""
    return values.float() if values.dtype in _HALF else values


def _check_uses(loss: Tensor, names: Mapping[int, str], uses: list[_LayerCall]) -> None:
    """Reject parameters used outside their layer, since that part of the gradient would bypass clipping."""
    seen_by_layers = Counter(name for use in uses for name in use.names.values())
    reached: Counter[str] = Counter()
    seen, stack = set(), [loss.grad_fn]
    while stack:
        node = stack.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if node.name() == "CheckpointFunctionBackward":
            raise ConfigError(
                "ghost clipping does not support reentrant activation checkpointing",
                hint="call torch.utils.checkpoint.checkpoint with use_reentrant=False",
            )
        for next_node, _ in node.next_functions:
            if next_node is not None and (name := names.get(id(getattr(next_node, "variable", None)))) is not None:
                reached[name] += 1
            stack.append(next_node)
    for name, times in reached.items():
        if times > seen_by_layers[name]:
            raise ConfigError(
                f"{name!r} is used outside its layer's forward, where DP-SGD cannot clip its gradient: call the layer"
            )
