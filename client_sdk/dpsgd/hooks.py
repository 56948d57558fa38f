"""Each example's gradients from one forward and one backward pass, of layers that have a rule."""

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
    """How this process sees layers that it may share with others."""

    def input(self, given: Tensor) -> Tensor:
        """What a layer's rule takes, [B, ...], of the ``given`` input."""
        ...

    def gradient(self, module: nn.Module, own: str, input_B: Tensor, grad: Tensor) -> PerSampleGradient:
        """The gradient of the layer's ``own`` parameter, where ``grad`` is that of its output."""
        ...


class LocalView:
    """The view of a process that has all layers to itself."""

    def input(self, given: Tensor) -> Tensor:
        """All of it."""
        return given

    def gradient(self, module: nn.Module, own: str, input_B: Tensor, grad: Tensor) -> PerSampleGradient:
        """By the layer's rule."""
        return layer_gradient(module, own, upcast_half(input_B), upcast_half(grad))


@dataclass(frozen=True, slots=True)
class _Use:
    """One call of a layer: its input, and where in the graph its output stood, whatever later changes it in place.

    ``names`` are those of its trained parameters, by the layer's own names for them.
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
    view: LayerView = LocalView(),  # noqa: B008  (without state)
) -> dict[str, PerSampleGradient]:
    """The gradients of ``size`` examples by parameter name, without those that no example reaches.

    ``losses`` runs the model and returns the examples' losses or their sum; every layer's first dimension is that of
    the examples, or 1 in a table's ids, which are then the same for all. The backward pass asks for gradients of
    layers' outputs only, so no unclipped gradient of a weight ever exists. Half precision is worked with in float32.

    Raises:
        ConfigError: a trainable parameter lies in a layer without a rule or is used outside its layer, a layer mixes
            examples (BatchNorm), a layer's first dimension is another, its input is changed in place after its use,
            or gradients are recomputed where nobody sees them.
    """
    names = {id(p): name for name, p in model.named_parameters() if p.requires_grad}
    validate_norm_layers(model)
    uses: list[_Use] = []
    with _watching(model, names, uses, size, view):
        summed = losses().sum()
    _check_uses(summed, names, uses)
    if not uses or not summed.requires_grad:
        return {}
    grads = torch.autograd.grad(summed, [use.edge for use in uses], allow_unused=True)
    with torch.no_grad(), full_precision(summed.device):
        found = _gradients(uses, grads, size, view)
        return {name: sum_gradients(rules) for name, rules in found.items()}


@contextmanager
def _watching(model: nn.Module, names: dict[int, str], uses: list[_Use], size: int, view: LayerView) -> Iterator[None]:
    """Note what layers with trainable parameters take and give, and the parameters, which may be others in a call."""

    def spread(_module: nn.Module, inputs: tuple[Any, ...]) -> tuple[Any, ...] | None:
        ids = inputs[0] if inputs else None
        return (ids.expand(size, *ids.shape[1:]),) if ids is not None and ids.dim() > 1 and len(ids) == 1 else None

    def capture(
        own: Mapping[str, str], module: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any], output: Tensor
    ) -> None:
        names.update((id(module.get_parameter(short)), name) for short, name in own.items())
        if output.requires_grad:
            input_B = view.input(args[0] if args else kwargs["input"]).detach()
            uses.append(_Use(module, own, input_B, input_B._version, get_gradient_edge(output)))

    handles = []
    try:
        for path, module in model.named_modules():
            own = {short: names[id(p)] for short, p in module.named_parameters(recurse=False) if id(p) in names}
            if not own:
                continue
            if not has_rule(module):
                first = next(iter(own.values()))
                raise ConfigError(
                    f"{first!r} lies in layer {path!r}, a {type(module).__name__}, which has no rule for DP-SGD",
                    hint='freeze it, replace it, or use clipper = "auto" without shard and tp',
                )
            if isinstance(module, nn.Embedding):
                handles.append(module.register_forward_pre_hook(spread))
            handles.append(module.register_forward_hook(partial(capture, own), prepend=True, with_kwargs=True))
        yield
    finally:
        for handle in handles:
            handle.remove()


def _gradients(
    uses: list[_Use], grads: tuple[Tensor | None, ...], size: int, view: LayerView
) -> dict[str, list[PerSampleGradient]]:
    found: dict[str, list[PerSampleGradient]] = {}
    for use, grad_B in zip(uses, grads, strict=True):
        if grad_B is None:
            continue
        if use.input_B._version != use.version:
            raise ConfigError(
                f"the input of a {type(use.module).__name__} was changed in place after its use: copy it first"
            )
        for own, name in use.names.items():
            if len(use.input_B) != size or len(grad_B) != size:
                raise ConfigError(
                    f"the layer of {name!r} sees {len(use.input_B)} rows for {size} examples: give it one each"
                )
            found.setdefault(name, []).append(view.gradient(use.module, own, use.input_B, grad_B))
    return found


def upcast_half(values: Tensor) -> Tensor:
    """Half precision in float32, all else as it is."""
    return values.float() if values.dtype in _HALF else values


def _check_uses(summed: Tensor, names: Mapping[int, str], uses: list[_Use]) -> None:
    """Refuse a parameter that the loss reaches past its layer: its gradient would escape the clipping."""
    seen_by_layers = Counter(name for use in uses for name in use.names.values())
    reached: Counter[str] = Counter()
    seen, waiting = set(), [summed.grad_fn]
    while waiting:
        node = waiting.pop()
        if node is None or node in seen:
            continue
        seen.add(node)
        if node.name() == "CheckpointFunctionBackward":
            raise ConfigError(
                "the model recomputes activations where its gradients cannot be seen",
                hint="call torch.utils.checkpoint.checkpoint with use_reentrant=False",
            )
        for after, _ in node.next_functions:
            if after is not None and (name := names.get(id(getattr(after, "variable", None)))) is not None:
                reached[name] += 1
            waiting.append(after)
    for name, times in reached.items():
        if times > seen_by_layers[name]:
            raise ConfigError(
                f"{name!r} is used outside its layer's forward, where it cannot be clipped: call the layer"
            )
