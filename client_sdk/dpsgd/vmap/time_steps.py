"""One direction of a recurrent layer on a whole group, with backpropagation through time.

``vmap`` does not support the fused recurrent kernels. They therefore run outside it, on the sequences of all examples
and without a gradient. With all hidden states known, each weight acts in one linear layer over all time steps, which
has a rule for ghost clipping. Only the backward pass loops over time.

Shape suffixes: T time steps, N sequences of one example, S sequences of the group, F features, H hidden units, G gates.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional

from .group import ExampleGroup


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
            hidden_TSH = func(join(values_TNF), state, weights, len(weights) == 4, 1, 0.0, False, False, False)[0]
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
        for step in reversed(range(len(gates))):
            if ctx.to_cell is None:
                gates[step].mul_(hidden[step + 1][:, None])
            else:
                cells[step + 1].addcmul_(hidden[step + 1], ctx.to_cell[step])
                gates[step][:, :3].mul_(cells[step + 1][:, None])
                gates[step][:, 3].mul_(hidden[step + 1])
            cells[step].addcmul_(cells[step + 1], kept[step])  # without cells, these are the hidden states
            hidden[step].addmm_(gates[step].flatten(1), ctx.weight)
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
