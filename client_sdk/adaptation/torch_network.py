"""The ``Network`` of a ``TorchTask``, found by observing its loss. Shape suffixes: N records, F features, O outputs."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from ...core.counts.ranks import Floats, Integers
from ...models.layout import Role, names
from ...models.modelfile import Model
from ..dpsgd.loss.weight_rules import WeightRules
from ..losses import predict
from ..tasks.observed_predictions import LossObserver
from ..tasks.pooled_metrics import PooledMetrics
from ..tasks.torch_task import TorchTask
from ..training.conversion import load_trained
from ..training.precision import autocast
from ..training.rng import isolated_randomness
from ..training.standardize import Standardize, list_layers
from ..training.trainer import Batches
from .averaging import measure_columns
from .regression import Family, Records, compute_likelihood

Call = Callable[[Callable[[Any, Any], Any], nn.Module, Any], Any]  # calls a function of a module and a batch

MAX_DISTILLED_VALUES = 100_000  # a larger network takes minutes
MAX_HEAD_VALUES = 100_000
MAX_FEATURES = 4096  # their covariance is decomposed
TOLERANCE = 0.02  # it allows for half precision
_FAMILIES: dict[str, Family] = {
    "regression": "normal",
    "binary": "sigmoid",
    "multilabel": "sigmoid",
    "multiclass": "softmax",
}
_ROBUST_LOSSES = (functional.l1_loss, functional.smooth_l1_loss, functional.huber_loss)  # they fit no mean


class _ReachedHead(BaseException):
    """Ends a forward pass, whose batch no longer has the size that the loss expects."""


class TorchNetwork:
    """Reads a module's features and outputs through hooks. ``metrics`` are those that the task's loss proves.

    ``rules`` select the class weights with which the model was trained.

    Raises:
        LookupError: The loss is no likelihood of the outputs of a trainable ``nn.Linear`` with a bias.
    """

    def __init__(
        self,
        task: TorchTask,
        model: Model,
        metrics: PooledMetrics,
        data: Callable[[bool], Batches],
        call: Call,
        rules: WeightRules,
    ) -> None:
        self._task = task
        self._predict = metrics.predict or predict
        self._data = data
        self._call = call
        self._module = task.load_module(model).eval()
        trainable = names(model.layout.of(Role.TRAINABLE))
        self._parameters = {name: self._module.get_parameter(name) for name in trainable}
        layers = [self._module.get_submodule(path) for path in {name.rpartition(".")[0] for name in trainable}]
        scalers = list_layers(self._module)
        size = min(8, data(False).batch_size)
        observer = LossObserver(task.loss)
        self._observe([], observer, data(False).batch(list(range(size))))
        seen, (scores, _) = self._observe([*scalers, *layers], self._predict, data(False).batch(list(range(size))))
        called = [layer for layer in seen if layer in layers]
        head = self._head = self._entry = called[-1]
        self._head_names = [
            name for name, one in self._parameters.items() if any(one is own for own in head.parameters())
        ]
        function, _, _, options = observer.calls[0] if observer.calls else (None, None, None, {})
        if type(head) is not nn.Linear or len(self._head_names) != 2 or head.weight.numel() > MAX_HEAD_VALUES:
            raise LookupError
        if head.in_features > MAX_FEATURES:
            raise LookupError
        self.family = _FAMILIES[metrics.kind]
        outputs_NO, scores_NO = _to_array(seen[head][1]), _to_array(scores).reshape(size, -1)
        if function in _ROBUST_LOSSES or outputs_NO.shape != scores_NO.shape:
            raise LookupError
        if metrics.scores == "logits":
            scores_NO = compute_likelihood(self.family, scores_NO, scores_NO)[2]
        if not _is_close(scores_NO, compute_likelihood(self.family, outputs_NO, outputs_NO)[2]):
            raise LookupError
        self.offset_O = np.zeros(head.out_features)
        class_weights = options.get("weight" if self.family == "softmax" else "pos_weight")
        if class_weights is not None and (class_weights := rules.select(class_weights)) is not None:
            self.offset_O += np.log(_to_array(class_weights).ravel().clip(min=1e-6))
        self.is_linear = True
        self.is_whole = len(trainable) == 2
        first = called[0]
        if len(scalers) == 1 and scalers[0] in seen and torch.equal(seen[scalers[0]][1], seen[first][0]):
            first = scalers[0]
        is_table = seen[first][0].ndim == 2 and seen[first][0].shape[1] <= MAX_FEATURES
        if first is head or not is_table or model.layout.num_trainable > MAX_DISTILLED_VALUES:
            return
        self._entry = first
        with suppress(Exception):  # the outputs also depend on other inputs, or on the size of the batch
            if _is_close(self.run(model, _to_array(seen[first][0].repeat(2, 1)))[0][size:], outputs_NO):
                self.is_linear, self.is_whole = self.is_whole, True
                return
        self._entry = head

    def read(self, model: Model, examples: Integers, *, held_out: bool = False) -> Records:
        load_trained(self._module, model)
        batches = self._data(held_out)
        parts = []
        for part in np.array_split(examples, math.ceil(len(examples) / batches.batch_size)):
            seen, (_, labels) = self._observe([self._entry, self._head], self._predict, batches.batch(part.tolist()))
            tensors = seen[self._entry][0], seen[self._head][1], labels
            parts.append([_to_array(one).reshape(len(part), -1) for one in tensors])
        inputs_NF, outputs_NO, targets_NO = map(np.concatenate, zip(*parts, strict=True))
        is_known_N = ~np.isnan(targets_NO).all(axis=1)
        if self.family == "softmax":
            targets_NO = (targets_NO == np.arange(outputs_NO.shape[1])).astype(np.float64)
        return Records(inputs_NF[is_known_N], outputs_NO[is_known_N], targets_NO[is_known_N])

    def rescale(self, model: Model, inputs_NF: Floats) -> tuple[Model, Callable[[Floats], Floats]]:
        if not isinstance(self._entry, Standardize):
            return model, lambda inputs_NF: inputs_NF
        # The noise of a small study's common scale can cost more than the federation gains.
        inputs_NF = np.where(np.isfinite(inputs_NF), inputs_NF, np.nan)
        own_F2 = np.column_stack(measure_columns(inputs_NF))
        is_between_NF = (np.fmin.reduce(inputs_NF) < inputs_NF) & (inputs_NF < np.fmax.reduce(inputs_NF))
        # A flag or a constant keeps the common scale.
        scale_F2 = np.where(is_between_NF.any(axis=0)[:, None], own_F2, model.scale.reshape(-1, 2)).astype(np.float32)
        common = self._entry.foedus_scale
        layer = copy.deepcopy(self._entry, {id(common): torch.tensor(scale_F2, dtype=common.dtype)}).cpu()
        return model.with_scale(scale_F2.ravel()), lambda inputs_NF: _to_array(layer(torch.from_numpy(inputs_NF)))

    def view_head(self, model: Model) -> tuple[Floats, Floats]:
        weight_OF, bias_O = map(model.arrays().__getitem__, self._head_names)
        return weight_OF.T, bias_O

    def run(self, model: Model, inputs_NF: Floats) -> tuple[Floats, Callable[[Floats], Floats]]:
        load_trained(self._module, model)
        outputs: list[Tensor] = []

        def stop(_module: nn.Module, _args: Any, output: Tensor) -> None:
            outputs.append(output)
            raise _ReachedHead

        with (
            self._entry.register_forward_pre_hook(lambda _, args: torch.from_numpy(inputs_NF).to(args[0])),
            self._head.register_forward_hook(stop),
            torch.enable_grad(),
            suppress(_ReachedHead),
        ):
            self._call(self._task.loss, self._module, self._data(False).batch([0, 1]))

        def backward(errors_NO: Floats) -> Floats:
            errors = torch.from_numpy(errors_NO).to(outputs[0])
            found = torch.autograd.grad(outputs, [*self._parameters.values()], [errors], materialize_grads=True)
            gradients = dict(zip(self._parameters, map(_to_array, found), strict=True))
            return model.layout.flatten(gradients, Role.TRAINABLE).astype(np.float64)

        return _to_array(outputs[0]), backward

    def _observe(
        self, layers: list[nn.Module], function: Callable[[Any, Any], Any], batch: Any
    ) -> tuple[dict[nn.Module, tuple[Tensor, ...]], Any]:
        """Return the input and the output of each layer, in the order of their calls, and the function's result."""
        seen = {}

        def record(layer: nn.Module, args: Any, output: Any) -> None:
            pair = (*args, None)[0], output
            seen[layer] = tuple(one.clone() if torch.is_tensor(one) else torch.zeros(0) for one in pair)

        device = self._data(False).device
        with (
            ExitStack() as stack,
            torch.no_grad(),
            isolated_randomness(0, device),
            autocast(self._task.precision, device),
        ):
            for layer in layers:
                stack.enter_context(layer.register_forward_hook(record))
            return seen, self._call(function, self._module, batch)


def _is_close(first: Floats, second: Floats) -> bool:
    return first.shape == second.shape and np.allclose(first, second, 0, TOLERANCE * np.abs(second).max())


def _to_array(tensor: Tensor) -> Floats:
    return tensor.detach().cpu().double().numpy()
