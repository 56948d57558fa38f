"""Derive a tensor-parallel plan for linear layers from the data flow of forward passes."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.weak import WeakIdKeyDictionary

from ..model.blocks import flatten_tensors
from .tensor_plan import Style, TensorPlan

_ACTIVATIONS = ("relu", "leaky_relu", "hardtanh", "elu", "selu", "gelu", "silu", "mish", "softplus", "tanh", "sigmoid")
_ELEMENTWISE = {nn.functional.dropout} | {
    getattr(owner, name, None) for owner in (torch, Tensor, nn.functional) for name in (*_ACTIVATIONS, "add", "mul")
}
_SAME_FOR_SHARDS = (Tensor.dtype.__get__, Tensor.device.__get__)  # type: ignore[attr-defined]


class LinearFlow(TorchFunctionMode):
    """Function mode that follows the output of each ``nn.Linear`` through elementwise operations.

    It modifies the model, which must be discarded afterwards. The layers in ``skipped`` get no style.

    Attributes:
        is_complete: False if other passes may take another path. All layers then gather their outputs.
    """

    def __init__(self, model: nn.Module, skipped: Collection[str]) -> None:
        super().__init__()
        self.is_complete, self._is_in_layer = True, False
        self._layers = {name: layer for name, layer in model.named_modules() if type(layer) is nn.Linear}
        self._sources: Any = WeakIdKeyDictionary()  # the layers of which each tensor is an elementwise function
        self._inputs: dict[str, set[frozenset[str]]] = defaultdict(set)  # the sources in each call of a layer
        self._readers: dict[str, set[str | None]] = defaultdict(set)  # None is an operation that needs all features
        self._uses: Counter[Tensor] = Counter(p for one in model.modules() for p in one.parameters(recurse=False))
        for name in self._layers.keys() - skipped:
            vars(self._layers[name])["forward"] = partial(self._call_layer, name)
        model.register_forward_hook(lambda _model, _args, output: self._record_reader(output, None))

    def __torch_function__(self, func: Callable[..., Any], _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = func(*args, **(kwargs or {}))
        if self._is_in_layer or func in _SAME_FOR_SHARDS:
            return result
        if func in (Tensor.__bool__, Tensor.item):
            self.is_complete = False
        tensors = flatten_tensors((args, kwargs))
        self._uses.update(x for x in tensors if isinstance(x, nn.Parameter))
        if func in _ELEMENTWISE and all(x in self._sources and x.shape == result.shape for x in tensors):
            self._sources[result] = frozenset().union(*(self._sources[x] for x in tensors))
        else:
            self._record_reader(tensors, None)
        return result

    def plan(self, tp: int) -> TensorPlan:
        """Return a style for each layer that was called, unless its weights are tied or used outside of it."""
        plan: dict[str, Style] = {}
        for name, (sources, *others) in self._inputs.items():
            layer = self._layers[name]
            if any(self._uses[parameter] > 1 for parameter in layer.parameters()):
                continue
            is_only_reader = bool(sources) and all(self._readers[source] == {name} for source in sources)
            are_unpaired = all(plan.get(source) == "colwise_gather_output" for source in sources)
            has_one_path = self.is_complete and not others
            if is_only_reader and are_unpaired and has_one_path and layer.in_features % tp == 0:
                plan.update(dict.fromkeys(sources, "colwise"))
                plan[name] = "rowwise"
            elif layer.out_features >= tp:
                plan[name] = "colwise_gather_output"
            elif layer.in_features >= tp:
                plan[name] = "rowwise_split_input"
        return plan

    def _call_layer(self, name: str, x: Tensor) -> Tensor:
        self._record_reader(x, name)
        self._inputs[name].add(self._sources.get(x, frozenset()))
        self._is_in_layer = True
        output = nn.Linear.forward(self._layers[name], x)
        self._is_in_layer = False
        self._sources[output] = frozenset({name})
        return output

    def _record_reader(self, values: Any, reader: str | None) -> None:
        for tensor in flatten_tensors(values):
            for source in self._sources.get(tensor, ()):
                self._readers[source].add(reader)
