"""Recurrent layers and packed sequences under ``vmap``.

``vmap`` does not support the fused recurrent kernels. They therefore run outside it, on the sequences of all examples
and without a gradient. With all hidden states known, each weight acts in one linear layer over all time steps, which
has a rule for ghost clipping. Only the backward pass loops over time.

Shape suffixes: T time steps, N sequences of one example, S sequences of the group, F features, H hidden units, G gates.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from ...training.batch_types import map_batch
from ..gradients.provenance import list_tensors
from .group import ExampleGroup, get_group, get_mapping_group, is_batched, is_dense
from .products import protect_rows

LAYERS = (torch.lstm, torch.gru, torch.rnn_tanh, torch.rnn_relu)

Dropout = Callable[[Tensor, float], Tensor | None]


class RecurrentLayers(TorchFunctionMode):
    """Runs recurrent layers on a whole group, even if its examples pack sequences of different lengths.

    The tensors of a ``PackedSequence`` keep their padding while only recurrent layers use them. Any other use divides
    the group by length, and gets the tensors that PyTorch would have made.
    """

    def __init__(self) -> None:
        super().__init__()
        self._padded: dict[int, tuple[Tensor, Tensor]] = {}  # each tensor by its ID, with the example's length

    def __torch_function__(self, func: Any, _types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs, result = kwargs or {}, None
        if get_mapping_group() is None:
            return func(*args, **kwargs)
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
        if not is_batched(length_1) or length_1.shape != (1,) or not length_1.is_cpu or values.dim() != 3:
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
    # A weight that the pass has computed, as with weight dropout, is batched.
    is_shared = all(type(weight) in (Tensor, nn.Parameter) and not is_batched(weight) for weight in weights)
    is_joined = get_group() is not None and is_shared and all(map(is_dense, (values, *states)))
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
    """Compute the cell of an LSTM, a GRU, or a plain network with an ``activation``. Return None outside a group."""
    if get_group() is None:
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
    group = get_group()
    assert group is not None  # noqa: S101  (the caller has checked it)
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
        steps = run_steps(group, func, orient(values_TNF, direction), initial, own, is_valid_T11)
        outputs.append(orient(steps[0], direction))
        finals.append([sequence[last_1] for sequence in steps])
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


def run_steps(
    group: ExampleGroup,
    func: Any,
    values_TNF: Tensor,
    initial: Sequence[Tensor],
    weights: Sequence[Tensor],
    is_valid_T11: Tensor | None,
) -> list[Tensor]:
    """Return the hidden states of all steps, and an LSTM's cell states. Steps that are not valid must come last.

    ``initial`` has tensors of shape [1, N, H]. ``weights`` are those of the input and the state, then their biases.
    """
    dtype = weights[0].dtype

    def join(tensor_TNX: Tensor) -> Tensor:
        return group.unwrap(tensor_TNX).transpose(0, 1).flatten(1, 2).to(dtype).contiguous()

    def separate(tensor_TSX: Tensor) -> Tensor:
        return group.wrap(tensor_TSX.view(len(tensor_TSX), group.size, -1, tensor_TSX.shape[2]).transpose(0, 1))

    with _leave_vmap(group, weights[0].device):
        first = [join(state) for state in initial]
        with torch.no_grad():
            state = first if func is torch.lstm else first[0]
            recur = protect_rows(func, weights, {})
            hidden_TSH = recur(join(values_TNF), state, weights, len(weights) == 4, 1, 0.0, False, False, False)[0]
            if is_valid_T11 is not None:  # a zero gradient would not cancel an overflow in the padding
                hidden_TSH = hidden_TSH.where(join(is_valid_T11).bool(), 0)
            previous_TSH = torch.cat([first[0], hidden_TSH[:-1]])
        previous_TNH = separate(previous_TSH)
    by_input, by_hidden = functional.linear(values_TNF, *weights[::2]), functional.linear(previous_TNH, *weights[1::2])
    with _leave_vmap(group, weights[0].device):
        known = func, weights[1].detach().clone(), hidden_TSH, previous_TSH
        states = _TimeSteps.apply(known, join(by_input), join(by_hidden), *first)  # type: ignore[no-untyped-call]
        return list(map(separate, states))


@contextmanager
def _leave_vmap(group: ExampleGroup, device: torch.device) -> Iterator[None]:
    try:
        with group.suspend(), torch._C.DisableTorchFunction(), torch.autocast(device.type, enabled=False):
            yield
    except Exception as error:  # noqa: BLE001  (the task must not see an error that another example has caused)
        group.abandon(error)


class _TimeSteps(torch.autograd.Function):
    """The states as a function of the gates' two linear terms, and of the initial states."""

    @staticmethod
    def forward(ctx: Any, known: Any, by_input: Tensor, by_hidden: Tensor, *first: Tensor) -> tuple[Tensor, ...]:
        func, ctx.weight, hidden, previous = known
        if func is torch.lstm:
            cells, ctx.slopes, ctx.kept, ctx.to_cell = _differentiate_lstm(by_input + by_hidden, first[1])
            ctx.input_slopes = None
            return hidden.clone(), cells
        ctx.to_cell = ctx.input_slopes = None
        if func is torch.gru:
            ctx.slopes, ctx.input_slopes, ctx.kept = _differentiate_gru(by_input, by_hidden, previous)
        else:
            slopes = 1 - hidden.square() if func is torch.rnn_tanh else hidden.sign()
            ctx.slopes, ctx.kept = slopes[:, :, None], torch.zeros_like(hidden)
        return (hidden.clone(),)

    @staticmethod
    def backward(ctx: Any, *grads: Any) -> Any:
        # Each row ends as the whole gradient of a state. Row 0 belongs to the initial state.
        totals = [functional.pad(grad, (0, 0, 0, 0, 1, 0)).contiguous() for grad in grads]
        hidden, cells = totals[0].unbind(), totals[-1].unbind()
        gates_TSGH = ctx.slopes.clone()
        gates, kept = gates_TSGH.unbind(), ctx.kept.unbind()
        add_product = protect_rows(Tensor.addmm_, totals, {})
        for step in reversed(range(len(gates))):
            if ctx.to_cell is None:
                gates[step].mul_(hidden[step + 1][:, None])
            else:
                cells[step + 1].addcmul_(hidden[step + 1], ctx.to_cell[step])
                gates[step][:, :3].mul_(cells[step + 1][:, None])
                gates[step][:, 3].mul_(hidden[step + 1])
            cells[step].addcmul_(cells[step + 1], kept[step])  # without cells, these are the hidden states
            add_product(hidden[step], gates[step].flatten(1), ctx.weight)
        by_input = gates_TSGH if ctx.input_slopes is None else ctx.input_slopes * totals[0][1:, :, None]
        return None, by_input.flatten(2), gates_TSGH.flatten(2), *(total[:1] for total in totals)


def _differentiate_gru(by_input: Tensor, by_hidden: Tensor, previous: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return a state's derivatives by the hidden and the input term, [T, S, G, H], and directly by the last state."""
    inputs, hiddens = by_input.chunk(3, 2), by_hidden.chunk(3, 2)
    reset, update = (inputs[0] + hiddens[0]).sigmoid_(), (inputs[1] + hiddens[1]).sigmoid_()
    new = inputs[2].addcmul(reset, hiddens[2]).tanh_()
    by_new = torch.ops.aten.tanh_backward(1 - update, new)
    by_reset = torch.ops.aten.sigmoid_backward(by_new * hiddens[2], reset)
    by_update = torch.ops.aten.sigmoid_backward(previous - new, update)
    return torch.stack([by_reset, by_update, by_new * reset], 2), torch.stack([by_reset, by_update, by_new], 2), update


def _differentiate_lstm(gates: Tensor, first: Tensor) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the cells and three derivatives: by the gates, of a cell by the last one, and of a state by its cell.

    The first three gates change the cell, and the fourth changes the hidden state.
    """
    (admit, forget, _, emit), new = gates.sigmoid().chunk(4, 2), gates.chunk(4, 2)[2].tanh()
    cells = torch.cat([first, admit * new])
    rows = cells.unbind()
    for step, kept in enumerate(forget.unbind()):
        rows[step + 1].addcmul_(kept, rows[step])
    squashed, through_tanh, through_sigmoid = (
        cells[1:].tanh(),
        torch.ops.aten.tanh_backward,
        torch.ops.aten.sigmoid_backward,
    )
    slopes = [through_sigmoid(new, admit), through_sigmoid(cells[:-1], forget), through_tanh(admit, new)]
    slopes.append(through_sigmoid(squashed, emit))
    return cells[1:].clone(), torch.stack(slopes, 2), forget, through_tanh(emit, squashed)
