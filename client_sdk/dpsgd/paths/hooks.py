"""Capture per-sample gradients in one forward and one backward pass. ``_B`` marks a batch of B examples.

A function mode sees every operation that combines the examples with a weight, and adds a tap to the autograd graph
there. The backward pass turns the gradient at each tap into per-sample gradients. It returns nothing else for a batch,
and the graph is searched for paths around the taps, so no gradient can bypass clipping or be lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.overrides import TorchFunctionMode

from ....errors import ConfigError
from ...training.batch_types import remove_subclass
from ..gradients.ctc_targets import CTC_LOSSES, check_ctc_targets
from ..gradients.factored import sum_gradients
from ..gradients.fallback import Fallback, is_checkpointed
from ..gradients.layer_rules import LayerCall, WeightRule, match_rules, validate_norm_layers
from ..gradients.per_sample_gradients import DenseGradient, PerSampleGradient, upcast_half
from ..gradients.products import protect_rows
from ..gradients.provenance import Origin, Provenance, force_eager, list_inputs
from ..loss.class_weights import ClassWeights, is_weighted_loss
from .clipping import full_precision

_QUERIES = frozenset({"__get__", "size", "dim", "numel", "__len__", "is_floating_point", "is_contiguous", "__hash__"})

Receive = Callable[[Tensor], None]


class UnbatchableError(Exception):
    """The examples cannot be kept apart in one batch. Each of them can still run alone."""


class LayerView(Protocol):
    """Access to tensors that may be sharded across ranks."""

    def is_local(self, tensor: Tensor) -> bool:
        """Return whether the tensor is an ordinary one, whose operations involve no other rank."""
        ...

    def swaps_parameters(self, module: nn.Module) -> bool:
        """Return whether the module replaces its parameters for the duration of its forward pass."""
        ...

    def supports(self, rule: WeightRule) -> bool:
        """Return whether ``gradient`` can apply the rule."""
        ...

    def gradient(self, rule: WeightRule, input_B: Tensor, grad_B: Tensor, size: int) -> PerSampleGradient:
        """Return the per-sample gradients of this rank's part of the rule's weight."""
        ...

    def shard(self, parameter: Tensor, grad: Tensor) -> Tensor:
        """Return this rank's part of a gradient that autograd computed."""
        ...


class LocalView:
    """A LayerView for a model that is not sharded."""

    def is_local(self, _tensor: Tensor) -> bool:
        return True

    def swaps_parameters(self, _module: nn.Module) -> bool:
        return False

    def supports(self, _rule: WeightRule) -> bool:
        return True

    def gradient(self, rule: WeightRule, input_B: Tensor, grad_B: Tensor, size: int) -> PerSampleGradient:
        return rule.compute(upcast_half(input_B) if rule.needs_input else input_B, upcast_half(grad_B), size)

    def shard(self, _parameter: Tensor, grad: Tensor) -> Tensor:
        return grad


def capture_gradients(
    model: nn.Module,
    losses: Callable[[], Tensor],
    size: int,
    view: LayerView = LocalView(),  # noqa: B008  (stateless)
) -> dict[str, PerSampleGradient]:
    """Return the per-sample gradients of ``size`` examples by parameter name, omitting unused parameters.

    ``losses`` runs the model and returns per-sample losses or their sum. A single example works with any layer, since
    autograd supplies the gradients that have no rule. Half precision is upcast to float32.

    Raises:
        UnbatchableError: there are several examples, and a layer mixes them or does not keep them apart in its rows.
        ConfigError: the input of a layer is later modified in place, or the model uses reentrant checkpointing.
    """
    if size > 1:
        try:
            validate_norm_layers(model)
        except ConfigError as error:
            raise UnbatchableError(str(error)) from error
    return Capture(model, size, view).collect(losses)


class _Tap(torch.autograd.Function):
    """An identity that passes its gradient to ``receive``.

    Differentiating with respect to ``anchor`` runs all taps and computes no weight gradient. ``upstream`` holds the
    graph nodes whose gradients ``receive`` does not account for.
    """

    @staticmethod
    def forward(ctx: Any, value: Tensor, _anchor: Tensor, capture: Capture, receive: Receive, upstream: Any) -> Tensor:
        ctx.capture, ctx.receive, ctx.upstream = capture, receive, upstream
        return value.detach()  # not a view, so later in-place operations are allowed

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        if ctx.capture.is_collecting:  # a loss with a gradient penalty runs a backward pass of its own
            receive, ctx.receive = ctx.receive, None  # frees the layer's input
            receive(grads[0])
        return grads[0], None, None, None, None


class Capture(TorchFunctionMode):
    """The taps of one forward pass, and the gradients that they collect."""

    def __init__(self, model: nn.Module, size: int, view: LayerView) -> None:
        super().__init__()
        self._size, self._view, self.is_collecting = size, view, False
        self._names: dict[int, str] = {}
        constants: list[Tensor] = []
        self._slots: list[tuple[Mapping[str, Any], str, str]] = []
        self._swapping: list[nn.Module] = []
        for path, module in model.named_modules():
            if view.swaps_parameters(module):
                self._swapping.append(module)
            constants += [v for v in (*module._buffers.values(), *vars(module).values()) if isinstance(v, Tensor)]
            for key, parameter in module._parameters.items():
                if parameter is not None and parameter.requires_grad:
                    name = self._names.setdefault(id(parameter), f"{path}.{key}" if path else key)
                    self._slots.append((module._parameters, key, name))
        self._provenance = Provenance(size, constants) if size > 1 else None
        self._class_weights = ClassWeights()
        self._anchor = torch.zeros((), requires_grad=True)
        self._gradients: dict[str, list[PerSampleGradient]] = {}

    def collect(self, losses: Callable[[], Tensor]) -> dict[str, PerSampleGradient]:
        """Run the forward and the backward pass, and return the per-sample gradients."""
        with ExitStack() as stack:
            stack.enter_context(force_eager())
            for module in self._swapping:
                stack.enter_context(module.register_forward_pre_hook(lambda *_: self._name_parameters()))
            with self:
                loss = losses()
            return self._differentiate(loss.sum()) if loss.requires_grad else {}

    def _name_parameters(self) -> None:
        """Learn the names of the parameters that FSDP2 has swapped in."""
        self._names.update((id(parameters[key]), name) for parameters, key, name in self._slots)

    def _name_inputs(self, inputs: Sequence[Tensor]) -> None:
        """Name the root's weights, which FSDP2 gathers without its hooks if the loss calls a method."""
        if self._swapping and any(map(self._is_unnamed, inputs)):
            self._name_parameters()

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, name, provenance = kwargs or {}, getattr(func, "__name__", ""), self._provenance
        if name in _QUERIES:
            result = func(*args, **kwargs)
            if provenance is not None and isinstance(result, Tensor):
                provenance.record(name, args, kwargs, args[:1], [provenance.origin(args[0])], result)
            return result
        if func in CTC_LOSSES:
            check_ctc_targets(args, kwargs)
        inputs, result = list_inputs(name, args, kwargs), None
        self._name_inputs(inputs)
        if is_weighted_loss(func, kwargs):
            return self._run_weighted_loss(func, args, kwargs, inputs)
        if provenance is None:
            if any(id(tensor) in self._names for tensor in inputs) and torch.is_grad_enabled():
                result = self._run(func, args, kwargs, inputs)
            return func(*args, **kwargs) if result is None else result
        origins = list(map(provenance.origin, inputs))  # before an in-place operation changes them
        if 0 < origins.count(Origin.SHARED) < len(origins) and torch.is_grad_enabled():
            pairs = zip(inputs, origins, strict=True)
            if any(origin is Origin.SHARED and tensor.requires_grad for tensor, origin in pairs):
                result = self._run(func, args, kwargs, inputs)
        if result is None:
            result = self._protect_rows(func, args, kwargs)(*args, **kwargs)
        provenance.record(name, args, kwargs, inputs, origins, args[0] if name == "__setitem__" else result)
        return result

    def _differentiate(self, loss: Tensor) -> dict[str, PerSampleGradient]:
        self.is_collecting = True
        untapped, _ = self._search([loss.grad_fn])
        names = [self._names[id(parameter)] for parameter in untapped]
        # Edges instead of tensors keep the caller's function modes active while checkpoints are recomputed.
        inputs = [get_gradient_edge(tensor) for tensor in (self._anchor, *(untapped if self._size == 1 else ()))]
        outputs: Any = [get_gradient_edge(loss)]
        seed = None if type(loss) is Tensor else [torch.ones_like(loss)]  # PyTorch imports sympy to check a given one
        # A batch that fails still runs its backward pass, which other ranks take part in.
        _, *grads = torch.autograd.grad(outputs, inputs, seed, allow_unused=True)
        if untapped and self._size > 1:
            raise UnbatchableError(f"the gradient of {names[0]!r} cannot be attributed to the examples of a batch")
        gradients, self._gradients = self._gradients, {}
        with torch.no_grad():
            for name, parameter, grad in zip(names, untapped, grads, strict=True):
                if grad is not None:  # autograd's gradient includes the parameter's tapped uses
                    gradients[name] = [DenseGradient(upcast_half(self._view.shard(parameter, grad).to_dense())[None])]
            with full_precision(loss.device):
                summed = {name: sum_gradients(parts) for name, parts in gradients.items()}
                return summed | self._class_weights.summarise(self._size)

    def _run_weighted_loss(self, func: Any, args: Any, kwargs: Any, inputs: Sequence[Tensor]) -> Tensor:
        """Run a loss with class weights. No example's share of the clip norm may come from another's targets."""
        provenance = self._provenance
        if provenance is None:
            return self._class_weights.run(func, args, kwargs)
        if args[0].requires_grad and not provenance.is_batched(args[0]):
            raise UnbatchableError("the class weights of the loss cannot be attributed to the examples of a batch")
        origins, loss = list(map(provenance.origin, inputs)), self._class_weights.run(func, args, kwargs)
        provenance.record(func.__name__, args, kwargs, inputs, origins, loss)
        return loss

    def _run(self, func: Any, args: Any, kwargs: Any, inputs: Sequence[Tensor]) -> Any:
        """Run an operation that has a trainable weight, with taps. Return None if that is not possible."""
        protected = self._protect_rows(func, args, kwargs)
        for call in match_rules(func, args, kwargs, self._size):
            if (rules := self._select_rules(call)) is not None:
                return self._tap_output(protected(*args, **kwargs), call.input, rules)
        if self._provenance is None or not all(map(self._view.is_local, inputs)):
            return None
        return Fallback(self._size, self._provenance, self._tap_view).run(protected, args, kwargs, inputs)

    def _protect_rows(self, func: Any, args: Any, kwargs: Any) -> Any:
        protected = func if self._size == 1 else protect_rows(func, args, kwargs)
        if protected is not func and is_checkpointed():  # the backward pass would repeat the original call
            raise UnbatchableError("this machine's kernels mix the rows of a block with activation checkpointing")
        return protected

    def _select_rules(self, call: LayerCall) -> list[WeightRule] | None:
        """Return the rules of the call's trainable weights, or None unless they cover all of them."""
        rules = [rule for rule in call.rules if rule.weight is not None and rule.weight.requires_grad]
        if not rules or (self._provenance is not None and not self._provenance.is_batched(call.input)):
            return None
        usable = all(self._is_parameter(rule.weight) and self._view.supports(rule) for rule in rules)
        return rules if usable else None

    def _is_unnamed(self, tensor: Tensor) -> bool:
        if type(tensor) is Tensor or not tensor.requires_grad:
            return False
        return id(tensor) not in self._names and isinstance(tensor, nn.Parameter) and torch.is_grad_enabled()

    def _is_parameter(self, weight: Any) -> bool:
        return id(weight) in self._names and not weight._backward_hooks  # only autograd runs a parameter's hooks

    def _tap_output(self, output: Tensor, given: Tensor, rules: Sequence[WeightRule]) -> Tensor:
        needs_input = any(rule.needs_input for rule in rules)
        input_B, version = remove_subclass(given.detach()) if needs_input else torch.empty(0), given._version

        def receive(grad_B: Tensor) -> None:
            if needs_input and input_B._version != version:
                name = self._names[id(rules[0].weight)]
                raise ConfigError(
                    f"DP-SGD: the input of the layer of {name!r} was changed in place after the call: clone it first"
                )
            with full_precision(grad_B.device):
                for rule in rules:
                    self._add(rule.weight, self._view.gradient(rule, input_B, grad_B, self._size))

        return self._tap(output, receive, [get_gradient_edge(given).node] if given.requires_grad else [])

    def _tap_view(self, shared: Tensor, view: Tensor, split: Callable[[Tensor], Iterator[Tensor]]) -> Tensor:
        """Tap the expanded view of a tensor that was computed from parameters."""
        parameters, has_taps = self._search([get_gradient_edge(shared).node])
        if has_taps or not all(self._is_parameter(p) and self._view.is_local(p) for p in parameters):
            return view
        if shared.grad_fn is not None and is_checkpointed():  # each example would recompute the whole block
            return view

        def receive(grad: Tensor) -> None:
            chunks = [_backpropagate(shared, parameters, grads) for grads in split(grad)]
            for parameter, parts in zip(parameters, zip(*chunks, strict=True), strict=True):
                self._add(parameter, DenseGradient(upcast_half(torch.cat(parts) if parts[1:] else parts[0])))

        return self._tap(view, receive, []) if parameters else view

    def _tap(self, value: Tensor, receive: Receive, upstream: Sequence[Any]) -> Tensor:
        tapped: Tensor = _Tap.apply(value, self._anchor, self, receive, upstream)  # type: ignore[no-untyped-call]
        return tapped

    def _add(self, parameter: Tensor | None, gradient: PerSampleGradient) -> None:
        uses = self._gradients.setdefault(self._names[id(parameter)], [])
        if uses and isinstance(gradient, DenseGradient) and isinstance(uses[-1], DenseGradient):
            gradient = sum_gradients([uses.pop(), gradient])
        uses.append(gradient)

    def _search(self, nodes: Iterable[Any]) -> tuple[list[Tensor], bool]:
        """Return the parameters that the graph reaches without a tap accounting for them, and whether it has taps."""
        parameters: list[Any] = []
        has_taps, seen, stack = False, set(), list(nodes)
        while stack:
            node = stack.pop()
            if node is None or node in seen:
                continue
            seen.add(node)
            if (upstream := getattr(node, "upstream", None)) is not None:
                has_taps = True
                stack += upstream
            elif id(variable := getattr(node, "variable", None)) in self._names:
                parameters.append(variable)
            elif node.name() == "CheckpointFunctionBackward":
                raise ConfigError(
                    "ghost clipping does not support reentrant activation checkpointing",
                    hint="call torch.utils.checkpoint.checkpoint with use_reentrant=False",
                )
            else:
                stack += [following for following, _ in node.next_functions]
        return parameters, has_taps


def _backpropagate(shared: Tensor, parameters: Sequence[Tensor], grads: Tensor) -> Sequence[Tensor]:
    """Convert several gradients of ``shared``, stacked along a new first dimension, to those of its parameters."""
    if shared is parameters[0]:
        return [grads]
    differentiate = partial(torch.autograd.grad, shared, parameters, retain_graph=True, allow_unused=True)
    try:
        found: list[Any] = list(differentiate(grads.to(shared.dtype), is_grads_batched=True))
    except RuntimeError:  # an operation that vmap does not support
        columns: Iterable[Any] = zip(*map(differentiate, grads.to(shared.dtype)), strict=True)
        found = [column[0] if column[0] is None else torch.stack([g.to_dense() for g in column]) for column in columns]
    return [p.new_zeros(len(grads), *p.shape) if g is None else g for p, g in zip(parameters, found, strict=True)]
