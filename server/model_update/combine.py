"""Blockwise computation of the next model file from the updates and the rule's decision, in one pass.

Shape suffixes: N updates, U updates with non-zero weight, C the columns of a block, D trainable values, E extras.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

import numpy as np
import numpy.typing as npt

from ...aggregators.buffers import merge_counters, normalise_combination
from ...aggregators.compute.columns import FileColumns
from ...aggregators.compute.engine import block_columns, combine, combine_then
from ...aggregators.compute.rows import ArrayRows, MappedRows, Rows, Window, stack_rows
from ...aggregators.compute.workers import Threads
from ...aggregators.decision import Combination, WeightedSum
from ...core.files import read_exactly
from ...errors import RoundFailed
from ...models.layout import Layout, Role, first_not_finite
from ...models.modelfile import ModelFile
from ..storage.blobs import WrittenFile, hashed_file
from ..storage.records import NoisedRelease, Notice
from .aggregator_state import LAST_AGGREGATE, rows_header
from .optimizer_state import FreshState, StoredState, interleave_states, state_header
from .optimizers import Block, ServerOptimizer, States
from .scale import settle_scale
from .update_file import UpdateFile, float_tensor_at

COUNTER_BYTES = 8  # a counter is an int64 buffer, such as num_batches_tracked


@dataclass(frozen=True, slots=True)
class StepFiles:
    """The files that a round writes.

    Attributes:
        model: The next model.
        state: The server optimizer's state.
        aggregator_state: The state of the aggregation rule or of the algorithm. No valid plan has both.
        notices: The warnings of the mode and of the algorithm about the round.
        noised: The privacy record to commit with the model, under central or distributed DP.
    """

    model: WrittenFile
    state: WrittenFile | None
    aggregator_state: WrittenFile | None = None
    notices: tuple[Notice, ...] = ()
    noised: NoisedRelease | None = None


@dataclass(frozen=True, slots=True, eq=False)
class AlgorithmResult:
    """The result of an algorithm's server half: the update for the optimizer, its next state and its notices."""

    update_D: Block
    state: WrittenFile | None
    notices: tuple[Notice, ...]


ServerHalf = Callable[[Block, Block], AlgorithmResult]  # takes the aggregated update and the mean of the extras


def map_trainable_rows(updates: Sequence[UpdateFile], layout: Layout | None = None) -> MappedRows:
    """Map the trainable part of each update as a row. ``layout`` is required if there are no updates."""
    columns = (layout or updates[0].layout).num_trainable
    return MappedRows(tuple(Window(update.path) for update in updates), columns)


def step_model(
    model: ModelFile,
    updates: Sequence[UpdateFile],
    combination: Combination,
    optimizer: ServerOptimizer,
    state: Path | None,
    *,
    out: Path,
    state_out: Path,
    reference: Rows | None = None,
    aggregate_out: Path | None = None,
    beside: Combination | None = None,
    buffers: Literal["average", "local"] = "average",
    noise: Callable[[int, Block], Block] | None = None,
    server_half: ServerHalf | None = None,
    block: int | None = None,
    workers: Threads | None = None,
) -> StepFiles:
    """Write the next model to a new file. Call ``advance_model``, which derives these arguments from the plan.

    Only trainable values go through the optimizer. Floating buffers are averaged by ``beside`` with normalised weights;
    they are unchanged if ``buffers`` is "local" or all weights are zero. A counter becomes the maximum over the model
    and the weighted updates. Coordinate-wise rules use the updates' lower median instead, because one Byzantine site
    could choose the maximum. Frozen tensors are copied if the file holds them. The scale of ``Standardize`` layers is
    set from the sites' histograms if the model lacks it, and copied otherwise.

    The output is byte-identical for any ``block``, and memory is O(N * block) for any model size.

    Args:
        model: The model that the updates started from.
        updates: N updates in a fixed order, such as by site name.
        combination: The combination that the aggregation rule chose.
        state: The optimizer's state after the previous round, or None in the first round.
        out: The path of the new model, written atomically.
        state_out: The path of the new optimizer state, if any. It must differ from ``state``.
        reference: Extra rows that the rule requested.
        aggregate_out: The path for the aggregated update, if the rule keeps it.
        beside: The combination for buffers and counters. Defaults to ``combination``.
        noise: Maps (first coordinate, block of the aggregate) to the noisy block that replaces it.
        server_half: Replaces the aggregate before the optimizer sees it. It holds whole vectors in memory.
        block: Columns per block. The default depends on N.
        workers: The executor for blocks. Defaults to threads in this process.

    Raises:
        RoundFailed: The new model or state is not finite. Nothing is written.
        Corrupt: An input file is truncated or belongs to another model. Nothing is written.
        StoreError: A file cannot be read or written.
    """
    columns = block or block_columns(len(updates))
    workers, beside = workers or Threads(), beside or combination
    rows: Rows = map_trainable_rows(updates, model.layout)
    if isinstance(combination, WeightedSum) and combination.weights_N.size > len(updates) and reference is not None:
        rows = stack_rows(rows, reference)
    result = None
    if server_half is not None:
        update_D = _collect(rows, combination, columns, workers)
        result = server_half(update_D, _combine_extras(updates, beside, columns, workers))
        rows, combination, workers = ArrayRows(result.update_D[None]), WeightedSum(np.ones(1)), Threads()
    notices = result.notices if result else ()
    scale_S = model.read_scale()
    if model.layout.needs_scale:
        scale_S, notice = settle_scale(model, _combine_extras(updates, beside, columns, workers))
        notices = (notice, *notices)
    with ExitStack() as files:
        model_file = files.enter_context(hashed_file(out))
        state_file = files.enter_context(hashed_file(state_out)) if optimizer.initial_states else None
        aggregate_file = files.enter_context(hashed_file(aggregate_out)) if aggregate_out else None
        model_file.write(model.build_header())
        if aggregate_file:
            aggregate_file.write(rows_header([LAST_AGGREGATE], model.layout))
        if state_file:
            state_file.write(state_header(optimizer, model.layout))
        before = StoredState.open(state, optimizer, model.layout) if state else FreshState(optimizer.initial_states)
        for block_C in _step_trainable(model, rows, combination, optimizer, before, noise, columns, workers):
            model_file.write(block_C.params_C.data)
            if state_file:
                state_file.write(interleave_states(block_C.states).data)
            if aggregate_file:
                aggregate_file.write(block_C.aggregate_C.data)
        for buffers_C in _combine_buffers(model, updates, beside if buffers == "average" else None, columns, workers):
            model_file.write(buffers_C.data)
        model_file.write(scale_S.data)
        for counters_C in _combine_counters(model, updates, beside, columns):
            model_file.write(counters_C.data)
        for raw in model.frozen_bytes():
            model_file.write(raw)
    return StepFiles(
        model_file.written,
        state_file.written if state_file else None,
        aggregate_file.written if aggregate_file else result.state if result else None,
        notices,
    )


@dataclass(frozen=True, slots=True, eq=False)
class _Block:
    """One block of the new model."""

    params_C: Block
    states: States
    aggregate_C: Block


def _step_trainable(
    model: ModelFile,
    rows: Rows,
    combination: Combination,
    optimizer: ServerOptimizer,
    before: FreshState | StoredState,
    noise: Callable[[int, Block], Block] | None,
    columns: int,
    workers: Threads,
) -> Iterator[_Block]:
    layout, params = model.layout, FileColumns(model.path, model.window(Role.TRAINABLE)[0])

    def step(start: int, aggregate_C: Block) -> _Block:
        _require_finite(aggregate_C, layout, start, "the combined update")
        aggregate_C = noise(start, aggregate_C) if noise else aggregate_C
        params_C = params.read(start, start + aggregate_C.size)
        new_params_C, states = optimizer.step(params_C, aggregate_C, before.read(start, start + aggregate_C.size))
        _require_finite(new_params_C, layout, start, "the new model")
        for state_C in states:
            _require_finite(state_C, layout, start, f"the {optimizer.name} state")
        return _Block(new_params_C, states, aggregate_C)

    return combine_then(step, rows, combination, block=columns, workers=workers)


def _collect(rows: Rows, combination: Combination, columns: int, workers: Threads) -> Block:
    vector = np.empty(rows.num_columns, np.float32)
    for start, block_C in combine(rows, combination, block=columns, workers=workers):
        vector[start : start + block_C.size] = block_C
    return vector


def _combine_extras(updates: Sequence[UpdateFile], combination: Combination, columns: int, workers: Threads) -> Block:
    num_extras, mean = updates[0].layout.num_extras, normalise_combination(combination, len(updates))
    if mean is None or not num_extras:
        return np.zeros(num_extras, np.float32)
    windows = tuple(Window(update.path, update.extras_offset) for update in updates)
    return _collect(MappedRows(windows, num_extras), mean, columns, workers)


def _combine_buffers(
    model: ModelFile,
    updates: Sequence[UpdateFile],
    combination: Combination | None,
    columns: int,
    workers: Threads,
) -> Iterator[Block]:
    layout = model.layout
    mean = combination and normalise_combination(combination, len(updates))
    if mean is None:
        offset, _ = model.window(Role.BUFFER)
        windows, mean = [Window(model.path, offset)], WeightedSum(np.ones(1))
    else:
        windows = [Window(update.path, update.buffers_offset) for update in updates]
    rows = MappedRows(tuple(windows), layout.num_sent_buffers)
    for start, mean_C in combine(rows, mean, block=columns, workers=workers):
        _require_finite(mean_C, layout, layout.num_trainable + start, "the mean of the buffers")
        yield mean_C


def _combine_counters(
    model: ModelFile, updates: Sequence[UpdateFile], combination: Combination, columns: int
) -> Iterator[npt.NDArray[np.int64]]:
    used = [index for index in combination.used if index < len(updates)]
    offset, _ = model.window(Role.COUNTER)
    for start in range(0, model.layout.num_counters, columns):
        size = min(columns, model.layout.num_counters - start)
        counters_C, values_UC = np.empty(size, np.int64), np.empty((len(used), size), np.int64)
        read_exactly(model.path, offset + COUNTER_BYTES * start, counters_C.data.cast("B"))
        for index, values_C in zip(used, values_UC, strict=True):
            read_exactly(
                updates[index].path, updates[index].counters_offset + COUNTER_BYTES * start, values_C.data.cast("B")
            )
        yield merge_counters(counters_C, values_UC, combination)


def _require_finite(values_C: npt.NDArray[np.float32], layout: Layout, start: int, what: str) -> None:
    bad = first_not_finite(values_C)
    if bad is not None:
        tensor = float_tensor_at(layout, start + bad)
        raise RoundFailed(
            f"{what} holds {values_C[bad]} in tensor {tensor.name!r}; the model is unchanged",
            hint="lower the learning rate of the sites or of the server optimizer",
        )
