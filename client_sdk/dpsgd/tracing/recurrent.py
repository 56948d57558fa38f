"""Recurrent layers and packed sequences in a graph.

The fused recurrent kernels would add up the gradients of all slots, so they run without a gradient. With all hidden
states known, each weight acts in one linear layer over all time steps. Only the backward pass loops over time.

Shape suffixes: T time steps, N sequences of one example, S sequences of all slots, F features, H hidden units, G gates.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ...training.batch_types import map_batch
from ..gradients.products import protect_rows
from ..gradients.provenance import list_tensors
from ..loading.stacks import is_dense
from .nodes import EXAMPLE
from .recording import call_on_rows, get_recorder

LAYERS = (torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu)

_aten: Any = torch.ops.aten

Dropout = Callable[[Tensor, float], Tensor | None]


class RecurrentLayers(TorchFunctionMode):
    """Lets packed sequences of different lengths share a graph.

    The tensors of a ``PackedSequence`` keep their padding while only recurrent layers use them. Any other use makes
    the length a condition, and gets the tensors that PyTorch would have made.
    """

    def __init__(self) -> None:
        super().__init__()
        self._padded: dict[int, tuple[Tensor, Tensor]] = {}  # each tensor by its ID, with the example's length

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, result = kwargs or {}, None
        if func in LAYERS and not kwargs:
            result = self._recur(func, args)
        if result is None and self._is_padded([*args, *kwargs.values()]) and not self._ignores_length(func, args):
            args, kwargs = map_batch(self.remove_padding, (args, kwargs))
        if func is torch._pack_padded_sequence and not kwargs:
            result = self._pack(*args)
        return func(*args, **kwargs) if result is None else result

    def remove_padding(self, value: Any) -> Any:
        """Return a value as PyTorch would have made it."""
        if id(value) not in self._padded:
            return value
        length = int(self._padded[id(value)][1])
        return value[:length]

    def _is_padded(self, values: Sequence[Any]) -> bool:
        return bool(self._padded) and any(id(tensor) in self._padded for tensor in list_tensors(values))

    def _ignores_length(self, func: Any, args: Sequence[Any]) -> bool:
        """Return whether a call is one of those with which PyTorch checks a ``PackedSequence``."""
        name = getattr(func, "__name__", "")
        if name == "__get__":
            return func.__self__.__name__ in ("dtype", "device")
        if len(args) == 2 and type(args[1]) is int:
            return (name, args[1]) == ("__getitem__", 0) or (name, args[1], args[0].dim()) == ("size", -1, 2)
        return name == "dim"

    def _pack(self, values: Tensor, length_1: Tensor, batch_first: bool) -> tuple[Tensor, Tensor] | None:
        if length_1.shape != (1,) or not length_1.is_cpu or values.dim() != 3:
            return None
        values_TNF = values.transpose(0, 1) if batch_first else values
        if values_TNF.shape[1] != 1 or not (length_1 > 0) & (length_1 <= len(values_TNF)):
            return None
        length_1 = length_1.clone()
        is_valid_T = torch.arange(len(values_TNF)) < length_1
        data_TF = values_TNF[:, 0].where(is_valid_T[:, None].to(values.device, non_blocking=True), 0)
        batch_sizes_T = torch.tensor([1] * len(values_TNF), device="cpu")
        self._padded |= {id(tensor): (tensor, length_1) for tensor in (data_TF, batch_sizes_T)}
        return data_TF, batch_sizes_T

    def _recur(self, func: Any, args: Sequence[Any]) -> tuple[Tensor, ...] | None:
        if not self._is_padded(args):
            return run_recurrent(func, args, functional.dropout)
        data, batch_sizes = (self._padded.get(id(tensor)) for tensor in args[:2])
        if data is None or batch_sizes is None or data[1] is not batch_sizes[1] or self._is_padded(args[2:]):
            return None
        result = run_recurrent(func, args, functional.dropout, data[1].to(args[0].device, non_blocking=True))
        if result is not None:
            self._padded[id(result[0])] = result[0], data[1]
        return result


def run_recurrent(
    func: Any, args: Sequence[Any], dropout: Dropout, length_1: Tensor | None = None
) -> tuple[Tensor, ...] | None:
    """Compute one of ``LAYERS`` layer by layer, or return None if unsupported. Steps from ``length_1`` are padding."""
    is_packed = not isinstance(args[3], bool)
    if is_packed:
        args = (args[0][:, None], *args[2:], False)
    values, initial, weights, has_biases, num_layers, p, training, bidirectional, batch_first = args
    states = initial if func is torch.lstm else [initial]
    directions = 1 + bidirectional
    per_layer = directions * (4 if has_biases else 2)
    if len(weights) != num_layers * per_layer or (is_packed and states[0].shape[1] != 1) or p == 1:
        return None
    recorder = get_recorder()
    is_joined = recorder is not None and all(is_dense(one.data) for one in (values, *states, *weights))
    if recorder is not None and is_joined:  # with weight dropout, each example has its own weights
        is_joined = not any(recorder.find_sources(weight) & EXAMPLE for weight in weights)
    if length_1 is not None and not is_joined:
        return None
    values_TNF = values.transpose(0, 1) if batch_first else values
    finals = []
    for layer in range(num_layers):
        if layer and training and p:
            values_TNF = dropout(values_TNF, p)
        own = weights[layer * per_layer : (layer + 1) * per_layer]
        state = [one[layer * directions : (layer + 1) * directions] for one in states]
        if is_joined:
            values_TNF, *final = _run_layer(func, values_TNF, state, own, length_1)
        else:
            hidden = state if func is torch.lstm else state[0]
            values_TNF, *final = func(values_TNF, hidden, own, has_biases, 1, 0.0, training, bidirectional, False)
        finals.append(final)
    output = values_TNF.transpose(0, 1) if batch_first else values_TNF
    return output[:, 0] if is_packed else output, *map(torch.cat, zip(*finals, strict=True))


def run_cell(values: Tensor, state: Any, *weights: Any, activation: Any = None) -> Any:
    """Compute the cell of an LSTM, a GRU, or a plain network with an ``activation``. Return None outside a trace."""
    if get_recorder() is None:
        return None
    states = [state] if isinstance(state, Tensor) else state
    by_input, by_hidden = functional.linear(values, *weights[::2]), functional.linear(states[0], *weights[1::2])
    if activation is not None:
        return activation(by_input + by_hidden)
    result = _step(by_input, by_hidden, *states)
    return result[0] if isinstance(state, Tensor) else result


def _run_layer(
    func: Any, values_TNF: Tensor, states: Sequence[Tensor], weights: Sequence[Tensor], length_1: Tensor | None
) -> tuple[Tensor, ...]:
    """Return the output and the final states of one layer."""
    steps_T = torch.arange(len(values_TNF), device=values_TNF.device)
    last_1 = steps_T[-1:] if length_1 is None else length_1 - 1
    is_valid_T11 = None if length_1 is None else (steps_T < length_1)[:, None, None]

    def orient(sequence: Tensor, direction: int) -> Tensor:
        return sequence[(last_1 - steps_T).where(steps_T <= last_1, steps_T)] if direction else sequence

    outputs, finals = [], []
    count = len(weights) // len(states[0])
    for direction in range(len(states[0])):
        own = weights[direction * count : (direction + 1) * count]
        initial = [state[direction : direction + 1] for state in states]
        steps = _run_steps(func, orient(values_TNF, direction), initial, own, is_valid_T11)
        outputs.append(orient(steps[0], direction))
        finals.append([sequence[-1:] if length_1 is None else sequence[last_1] for sequence in steps])
    return torch.cat(outputs, 2), *map(torch.cat, zip(*finals, strict=True))


def _step(by_input: Tensor, by_hidden: Tensor, hidden: Tensor, cell: Tensor | None = None) -> tuple[Tensor, ...]:
    gates = by_input + by_hidden
    if cell is None:
        reset, update, _ = gates.sigmoid().chunk(3, 1)
        new = (by_input.chunk(3, 1)[2] + reset * by_hidden.chunk(3, 1)[2]).tanh()
        return (new + update * (hidden - new),)
    admit, forget, _, emit = gates.sigmoid().chunk(4, 1)
    cell = forget * cell + admit * gates.chunk(4, 1)[2].tanh()
    return emit * cell.tanh(), cell


def _run_steps(
    func: Any, values_TNF: Tensor, initial: Sequence[Tensor], weights: Sequence[Tensor], is_valid_T11: Tensor | None
) -> list[Tensor]:
    """Return the hidden states of all steps, and an LSTM's cell states. Steps that are not valid must come last.

    ``initial`` has tensors of shape [1, N, H]. ``weights`` are those of the input and the state, then their biases.
    """
    dtype, values_NTF = weights[0].dtype, values_TNF.transpose(0, 1)
    first = [state[0].to(dtype) for state in initial]
    with torch.no_grad():
        (hidden_NTH,) = call_on_rows(_recur, [values_NTF.to(dtype), *first], func, weights)
        if is_valid_T11 is not None:  # a zero gradient would not cancel an overflow in the padding
            hidden_NTH = hidden_NTH.where(is_valid_T11.transpose(0, 1), 0)
        previous_NTH = torch.cat([first[0][:, None], hidden_NTH[:, :-1]], 1)
    terms = functional.linear(values_NTF, *weights[::2]), functional.linear(previous_NTH, *weights[1::2])
    known = func, weights[1].detach(), hidden_NTH, previous_NTH
    states = _TimeSteps.apply(known, *(term.to(dtype) for term in terms), *first)  # type: ignore[no-untyped-call]
    return [state.transpose(0, 1) for state in states]


class _TimeSteps(torch.autograd.Function):
    """The states as a function of the gates' two linear terms, and of the initial states. All start with N."""

    @staticmethod
    def forward(ctx: Any, known: Any, by_input: Tensor, by_hidden: Tensor, *first: Tensor) -> tuple[Tensor, ...]:
        ctx.func, ctx.weight, hidden, previous = known
        cells = call_on_rows(_find_cells, [by_input, by_hidden, first[1]]) if ctx.func is torch.lstm else []
        ctx.rows = [by_input.detach(), by_hidden.detach(), hidden, previous, *cells]
        return hidden.clone(), *(one[:, 1:].clone() for one in cells)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        rows, ctx.rows = [*ctx.rows, *grads], None
        by_hidden, *others = call_on_rows(_backpropagate, rows, ctx.func, ctx.weight)
        return None, others.pop() if ctx.func is torch.gru else by_hidden, by_hidden, *others


def _recur(rows: Sequence[Tensor], func: Any, weights: Sequence[Tensor]) -> list[Tensor]:
    values_STF, first = rows[0].contiguous(), [state_SH[None].contiguous() for state_SH in rows[1:]]
    options = weights, len(weights) == 4, 1, 0.0, False, False, True
    with torch.autocast(values_STF.device.type, enabled=False), warnings.catch_warnings(action="ignore"):
        return [protect_rows(func, weights, {})(values_STF, first if func is torch.lstm else first[0], *options)[0]]


def _find_cells(rows: Sequence[Tensor]) -> list[Tensor]:
    """Return an LSTM's cell states, beginning with the initial one, [S, T + 1, H]."""
    admit, forget, new, _ = (rows[0] + rows[1]).chunk(4, 2)
    cells = torch.cat([rows[2][:, None], admit.sigmoid() * new.tanh()], 1)
    steps = cells.unbind(1)
    for step, kept in enumerate(forget.sigmoid().unbind(1)):
        steps[step + 1].addcmul_(kept, steps[step])
    return [cells]


def _backpropagate(rows: Sequence[Tensor], func: Any, weight: Tensor) -> list[Tensor]:
    """Return the gradients of the hidden term and the initial states, and for a GRU that of the input term."""
    by_input, by_hidden, states, previous, *grads = rows
    input_slopes = to_cell = None
    if func is torch.lstm:
        gates_STGH, kept_STH, to_cell = _differentiate_lstm(by_input + by_hidden, grads.pop(0))
    elif func is torch.gru:
        gates_STGH, input_slopes, kept_STH = _differentiate_gru(by_input, by_hidden, previous)
    else:
        slopes = 1 - states.square() if func is torch.rnn_tanh else states.sign()
        gates_STGH, kept_STH = slopes[:, :, None], torch.zeros_like(states)
    # Each step ends as the whole gradient of a state. Step 0 belongs to the initial state.
    totals = [functional.pad(grad.transpose(0, 1), (0, 0, 0, 0, 1, 0)).contiguous() for grad in grads]
    hidden, cells, gates, kept = totals[0].unbind(), totals[-1].unbind(), gates_STGH.unbind(1), kept_STH.unbind(1)
    add_product = protect_rows(Tensor.addmm_, totals, {})
    for step in reversed(range(len(gates))):
        if to_cell is None:
            gates[step].mul_(hidden[step + 1][:, None])
        else:
            cells[step + 1].addcmul_(hidden[step + 1], to_cell[:, step])
            gates[step][:, :3].mul_(cells[step + 1][:, None])
            gates[step][:, 3].mul_(hidden[step + 1])
        cells[step].addcmul_(cells[step + 1], kept[step])  # without cells, these are the hidden states
        add_product(hidden[step], gates[step].flatten(1), weight)
    results = [gates_STGH.flatten(2), *(total[0].clone() for total in totals)]
    if input_slopes is not None:
        results.append((input_slopes * totals[0][1:, :, None].transpose(0, 1)).flatten(2))
    return results


def _differentiate_gru(by_input: Tensor, by_hidden: Tensor, previous: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return a state's derivatives by the hidden and the input term, [S, T, G, H], and directly by the last state."""
    inputs, hiddens = by_input.chunk(3, 2), by_hidden.chunk(3, 2)
    reset, update = (inputs[0] + hiddens[0]).sigmoid_(), (inputs[1] + hiddens[1]).sigmoid_()
    new = inputs[2].addcmul(reset, hiddens[2]).tanh_()
    by_new = _aten.tanh_backward(1 - update, new)
    by_reset = _aten.sigmoid_backward(by_new * hiddens[2], reset)
    by_update = _aten.sigmoid_backward(previous - new, update)
    return torch.stack([by_reset, by_update, by_new * reset], 2), torch.stack([by_reset, by_update, by_new], 2), update


def _differentiate_lstm(gates: Tensor, cells: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return three derivatives: by the gates, of a cell by the last one, and of a state by its cell.

    The first three gates change the cell, and the fourth changes the hidden state.
    """
    (admit, forget, _, emit), new = gates.sigmoid().chunk(4, 2), gates.chunk(4, 2)[2].tanh()
    squashed, through_tanh, through_sigmoid = cells[:, 1:].tanh(), _aten.tanh_backward, _aten.sigmoid_backward
    slopes = [through_sigmoid(new, admit), through_sigmoid(cells[:, :-1], forget), through_tanh(admit, new)]
    slopes.append(through_sigmoid(squashed, emit))
    return torch.stack(slopes, 2), forget, through_tanh(emit, squashed)
