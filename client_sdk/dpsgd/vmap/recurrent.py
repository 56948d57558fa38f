"""LSTM and GRU layers from linear layers, since ``vmap`` does not support their fused kernels.

Shape suffixes: T time steps, N sequences of one example, F features.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from .group import get_group

# Longer sequences take one fused call per example. The choice must not depend on the size of the group, because only
# unrolled layers have ghost norms, whose safety margins can change a clipped gradient.
_MAX_UNROLLED = 48


def run_recurrent(
    func: Any, args: Sequence[Any], dropout: Callable[[Tensor, float], Tensor | None]
) -> tuple[Tensor, ...] | None:
    """Compute ``torch.lstm`` or ``torch.gru`` layer by layer, or return None if unsupported."""
    is_packed = not isinstance(args[3], bool)
    if is_packed:
        args = (args[0][:, None], *args[2:], False)
    values, initial, weights, has_biases, num_layers, p, training, bidirectional, batch_first = args
    states = [initial] if func is torch.gru else initial
    directions = 1 + bidirectional
    per_layer = directions * (4 if has_biases else 2)
    if len(weights) != num_layers * per_layer or (is_packed and states[0].shape[1] != 1) or p == 1:
        return None
    values_TNF = values.transpose(0, 1) if batch_first else values
    finals = []
    for layer in range(num_layers):
        if layer and training and p:
            values_TNF = dropout(values_TNF, p)
        own = weights[layer * per_layer : (layer + 1) * per_layer]
        state = [one[layer * directions : (layer + 1) * directions] for one in states]
        if get_group() is not None and len(values_TNF) <= _MAX_UNROLLED:
            values_TNF, *final = _unroll(values_TNF, state, own)
        else:
            hidden = state[0] if func is torch.gru else state
            values_TNF, *final = func(values_TNF, hidden, own, has_biases, 1, 0.0, training, bidirectional, False)
        finals.append(final)
    output = values_TNF.transpose(0, 1) if batch_first else values_TNF
    return output[:, 0] if is_packed else output, *map(torch.cat, zip(*finals, strict=True))


def run_cell(values: Tensor, state: Any, *weights: Any, activation: Any = None) -> Any:
    """Compute the cell of an LSTM, a GRU, or a plain network with an ``activation``. Return None outside a group."""
    if get_group() is None:
        return None
    states = [state] if isinstance(state, Tensor) else state
    by_input, by_hidden = functional.linear(values, *weights[::2]), functional.linear(states[0], *weights[1::2])
    if activation is not None:
        return activation(by_input + by_hidden)
    result = _step(by_input, by_hidden, *states)
    return result[0] if isinstance(state, Tensor) else result


def _unroll(values_TNF: Tensor, states: Sequence[Tensor], weights: Sequence[Tensor]) -> tuple[Tensor, ...]:
    """Return the output and the final states of one layer."""
    outputs, finals = [], []
    count = len(weights) // len(states[0])
    for direction, state in enumerate(zip(*states, strict=True)):
        own = weights[direction * count : (direction + 1) * count]  # input and hidden weights, then their biases
        order = -1 if direction else 1
        steps = []
        for gates_NF in functional.linear(values_TNF, *own[::2]).unbind()[::order]:
            state = _step(gates_NF, functional.linear(state[0], *own[1::2]), *state)
            steps.append(state[0])
        outputs.append(torch.stack(steps[::order]))
        finals.append(state)
    return torch.cat(outputs, 2), *map(torch.stack, zip(*finals, strict=True))


def _step(by_input: Tensor, by_hidden: Tensor, hidden: Tensor, cell: Tensor | None = None) -> tuple[Tensor, ...]:
    gates = by_input + by_hidden
    if cell is None:
        reset, update, _ = gates.sigmoid().chunk(3, 1)
        new = (by_input.chunk(3, 1)[2] + reset * by_hidden.chunk(3, 1)[2]).tanh()
        return (new + update * (hidden - new),)
    admit, forget, _, emit = gates.sigmoid().chunk(4, 1)
    cell = forget * cell + admit * gates.chunk(4, 1)[2].tanh()
    return emit * cell.tanh(), cell
