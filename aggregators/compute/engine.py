"""Streaming passes over the updates: the first computes pairwise distances, the second the aggregate.

Each pass holds only a few blocks of columns in memory. Results are bit-identical for every block size, kernel and
worker pool.

Shape suffixes: N rows (updates), D columns (parameters), C columns of a block, S sampled columns, M mixtures of rows
after pre-aggregation, P = N + 1 points (the last is the origin). A span is the range of columns of one worker task.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from itertools import accumulate, pairwise
from queue import Empty, SimpleQueue
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from ...errors import InvalidUpdate
from ...models.layout import first_not_finite
from ..decision import Closest, Combination, Coordinatewise, GroupedSum, Middle, WeightedSum
from .kernel import CHUNK_COLUMNS, Kernel
from .kernel_compiled import best_kernel
from .mixing import Mixing, plan_mixing
from .rows import FLOAT_BYTES, ArrayRows, Block, Rows, needs_scratch, select_rows
from .sorting_network import Network, middle_network, sorting_network
from .workers import Span, Threads

# Large blocks amortise calls and memory mappings. Distances are summed by chunk, so sizes are multiples of a chunk.
MAX_BLOCK_COLUMNS = 1 << 17
MIN_BLOCK_COLUMNS = CHUNK_COLUMNS
BLOCK_BYTES = 16 << 20

T = TypeVar("T")
Row = npt.NDArray[np.float32]


class NotFinite(InvalidUpdate):
    """A pass read NaN or infinity. ``find_non_finite_rows`` identifies the updates."""


def block_columns(num_rows: int) -> int:
    """Return the number of columns to read at a time, keeping a block within BLOCK_BYTES if possible."""
    fitting = BLOCK_BYTES // (FLOAT_BYTES * max(num_rows, 1)) // CHUNK_COLUMNS * CHUNK_COLUMNS
    return min(MAX_BLOCK_COLUMNS, max(MIN_BLOCK_COLUMNS, fitting))


def squared_distances(
    rows: Rows, *, block: int | None = None, workers: Threads | None = None, kernel: Kernel | None = None
) -> npt.NDArray[np.float64]:
    """Compute the P x P squared distances between the rows and the origin.

    Differences are taken in float32 and accumulated in float64 (see ``Kernel.squared_distances``), so each distance has
    a relative error of about 1e-7, whatever the row length or the other rows. The expansion ‖x‖² + ‖y‖² - 2⟨x, y⟩ would
    cancel catastrophically for nearly equal updates. A non-finite row has a non-finite distance to the origin and does
    not affect other pairs. Each worker needs O(N² + N * block) memory.

    Args:
        rows: The N rows.
        block: Columns to read at a time, rounded to a multiple of CHUNK_COLUMNS.
        workers: Pool that computes the blocks. Defaults to local threads.
        kernel: Inner loops. Defaults to the fastest available.

    Raises:
        StoreError: A row cannot be read (``Corrupt`` if it is truncated).
    """
    columns = max(CHUNK_COLUMNS, (block or block_columns(rows.num_rows)) // CHUNK_COLUMNS * CHUNK_COLUMNS)
    columns = min(columns, MAX_BLOCK_COLUMNS)
    task = _DistanceTask(rows, kernel or best_kernel(), columns, _create_pool(rows, columns))
    # Spans have a fixed length, so that the order of summation does not depend on the block size.
    total_PP = np.zeros((rows.num_rows + 1, rows.num_rows + 1))
    for part_PP in (workers or Threads()).map(task, _split_columns(rows.num_columns, MAX_BLOCK_COLUMNS)):
        total_PP += part_PP
    return total_PP


def combine(
    rows: Rows,
    combination: Combination,
    *,
    block: int | None = None,
    workers: Threads | None = None,
    kernel: Kernel | None = None,
) -> Iterator[tuple[int, Row]]:
    """Yield the aggregate block by block, in order, as (first column, float32 values).

    Rows of weight 0 are not read, so their values cannot affect the result. Each worker needs O(N * block) memory. See
    ``squared_distances`` for the keyword arguments.

    Raises:
        InvalidUpdate: The combination does not match the number of rows.
        NotFinite: A coordinate-wise rule read NaN or infinity.
        StoreError: A row cannot be read (``Corrupt`` if it is truncated).
    """
    return combine_then(_identity, rows, combination, block=block, workers=workers, kernel=kernel)


def combine_then(
    then: Callable[[int, Row], T],
    rows: Rows,
    combination: Combination,
    *,
    block: int | None = None,
    workers: Threads | None = None,
    kernel: Kernel | None = None,
) -> Iterator[T]:
    """Run ``combine`` and apply ``then`` to each block on the worker that computed it."""
    return _combine_blocks(then, rows, combination, None, block, workers, kernel)


def combine_into(
    out_D: npt.NDArray[Any], rows: Rows, combination: Combination, *, kernel: Kernel | None = None
) -> bool:
    """Write the aggregate to ``out_D``, which has the rows' dtype, and return whether it is finite."""

    def finite(_: int, row_C: Row) -> bool:
        return first_not_finite(row_C) is None

    return all(list(_combine_blocks(finite, rows, combination, out_D, None, None, kernel)))


def _combine_blocks(
    then: Callable[[int, Row], T],
    rows: Rows,
    combination: Combination,
    out_D: npt.NDArray[Any] | None,
    block: int | None,
    workers: Threads | None,
    kernel: Kernel | None,
) -> Iterator[T]:
    used, work = _plan_operation(rows, combination)
    columns = block or block_columns(used.num_rows)
    task = _CombineTask(used, work, kernel or best_kernel(), _create_pool(used, columns), then, out_D)
    return (workers or Threads()).map(task, _split_columns(rows.num_columns, columns))


def squared_norms(
    rows: Rows, *, workers: Threads | None = None, kernel: Kernel | None = None
) -> npt.NDArray[np.float64]:
    """Compute the squared L2 norm of each row in one pass."""
    columns = block_columns(rows.num_rows)
    task = _NormTask(rows, kernel or best_kernel(), columns, _create_pool(rows, columns))
    total_N = np.zeros(rows.num_rows)
    for part_N in (workers or Threads()).map(task, _split_columns(rows.num_columns, MAX_BLOCK_COLUMNS)):
        total_N += part_N
    return total_N


def gather_columns(rows: Rows, columns_S: npt.NDArray[np.int64]) -> ArrayRows:
    """Copy the given columns, which must be in ascending order, into an N x S float32 array."""
    sample_NS = np.empty((rows.num_rows, columns_S.size), np.float32)
    pool = _create_pool(rows, block_columns(rows.num_rows))
    for start, stop in _split_columns(rows.num_columns, block_columns(rows.num_rows)):
        first, last = np.searchsorted(columns_S, (start, stop))
        if first == last:
            continue
        with pool.borrow() as scratch_NC:
            for row_C, sample_S in zip(rows.read(start, stop, scratch_NC), sample_NS, strict=True):
                sample_S[first:last] = row_C[columns_S[first:last] - start]
    return ArrayRows(sample_NS)


def find_non_finite_rows(
    rows: Rows, *, workers: Threads | None = None, kernel: Kernel | None = None
) -> tuple[int, ...]:
    """Return the indices of the rows that contain NaN or infinity, in ascending order."""
    columns = block_columns(rows.num_rows)
    task = _FiniteTask(rows, kernel or best_kernel(), _create_pool(rows, columns))
    finite_N = np.ones(rows.num_rows, np.bool_)
    for part_N in (workers or Threads()).map(task, _split_columns(rows.num_columns, columns)):
        finite_N &= part_N
    return tuple(np.flatnonzero(~finite_N).tolist())


def _identity(start: int, row_C: Row) -> tuple[int, Row]:
    return start, row_C


def _split_columns(num_columns: int, columns: int) -> list[Span]:
    return [(start, min(start + columns, num_columns)) for start in range(0, num_columns, columns)]


class _ScratchPool:
    """Pool of reusable scratch arrays, each the size of one block."""

    def __init__(self, num_rows: int, columns: int) -> None:
        self._shape = num_rows, columns
        self._free: SimpleQueue[npt.NDArray[np.float32]] = SimpleQueue()

    def borrow(self) -> AbstractContextManager[npt.NDArray[np.float32] | None]:
        """Lend an array for the duration of a ``with`` block, or None if the pool's arrays would be empty."""
        return self._lend() if self._shape[0] else nullcontext()

    @contextmanager
    def _lend(self) -> Iterator[npt.NDArray[np.float32]]:
        try:
            scratch_NC = self._free.get_nowait()
        except Empty:
            scratch_NC = np.empty(self._shape, np.float32)  # pages are allocated on first write
        try:
            yield scratch_NC
        finally:
            self._free.put(scratch_NC)

    def __reduce__(self) -> tuple[Any, ...]:
        return _ScratchPool, self._shape  # each process has its own pool


def _create_pool(rows: Rows, columns: int) -> _ScratchPool:
    # Even an unused array is costly: it grows the heap, so that the next output block needs fresh pages.
    return _ScratchPool(rows.num_rows if needs_scratch(rows) else 0, min(columns, rows.num_columns))


@dataclass(frozen=True, slots=True)
class _DistanceTask:
    """Worker task that computes one span's contribution to the squared distances."""

    rows: Rows
    kernel: Kernel
    columns: int
    pool: _ScratchPool

    def __call__(self, span: Span) -> npt.NDArray[np.float64]:
        sums_PP = np.zeros((self.rows.num_rows + 1, self.rows.num_rows + 1))
        with self.pool.borrow() as scratch_NC:
            for start in range(*span, self.columns):
                stop = min(start + self.columns, span[1])
                self.kernel.squared_distances(self.rows.read(start, stop, scratch_NC), sums_PP)
        return sums_PP


@dataclass(frozen=True, slots=True)
class _NormTask:
    """Worker task that computes one span's contribution to the squared norms."""

    rows: Rows
    kernel: Kernel
    columns: int
    pool: _ScratchPool

    def __call__(self, span: Span) -> npt.NDArray[np.float64]:
        sums_N22 = np.zeros((self.rows.num_rows, 2, 2))
        with self.pool.borrow() as scratch_NC:
            for start in range(*span, self.columns):
                block = self.rows.read(start, min(start + self.columns, span[1]), scratch_NC)
                for row_C, sums_22 in zip(block, sums_N22, strict=True):
                    self.kernel.squared_distances([row_C], sums_22)
        return np.ascontiguousarray(sums_N22[:, 0, 1])


@dataclass(frozen=True, slots=True)
class _FiniteTask:
    """Worker task that checks which rows are finite in one span."""

    rows: Rows
    kernel: Kernel
    pool: _ScratchPool

    def __call__(self, span: Span) -> npt.NDArray[np.bool_]:
        with self.pool.borrow() as scratch_NC:
            return self.kernel.finite(self.rows.read(*span, scratch_NC))


@dataclass(frozen=True, slots=True, eq=False)
class _Sum:
    weights_N: npt.NDArray[np.float64]


@dataclass(frozen=True, slots=True, eq=False)
class _SumByGroup:
    """The span of each group of columns, with the rows' weights in it."""

    groups: tuple[tuple[Span, npt.NDArray[np.float64]], ...]

    def compute(self, kernel: Kernel, block: Block, first: int, out_C: Row) -> None:
        """Sum a block that starts at column ``first``."""
        for (start, stop), weights_N in self.groups:
            part = slice(max(start - first, 0), max(stop - first, 0))
            if out_C[part].size:
                kernel.weighted_sum([row_C[part] for row_C in block], weights_N, out_C[part])


@dataclass(frozen=True, slots=True, eq=False)
class _OrderStatistic:
    """Order statistic with its sorting network and optional pre-aggregation."""

    statistic: Middle | Closest
    network: Network
    mixing: Mixing | None


def _plan_operation(rows: Rows, combination: Combination) -> tuple[Rows, _Sum | _SumByGroup | _OrderStatistic]:
    """Return the rows that a combination reads, and the operation to apply to each block."""
    match combination:
        case GroupedSum(weights_N, factors_GN, sizes):
            used = combination.used
            weights = ((weights_N * factors_N)[list(used)] for factors_N in factors_GN)
            spans = pairwise([0, *accumulate(sizes)])
            return select_rows(rows, used), _SumByGroup(tuple(zip(spans, weights, strict=True)))
        case WeightedSum(weights_N):
            if weights_N.shape != (rows.num_rows,) or not np.isfinite(weights_N).all():
                raise InvalidUpdate(f"{rows.num_rows} updates need as many finite weights, got shape {weights_N.shape}")
            used = combination.used
            return select_rows(rows, used), _Sum(np.ascontiguousarray(weights_N[list(used)]))
        case Coordinatewise(statistic, taken, mix_MN):
            if not taken:
                raise InvalidUpdate("a coordinate-wise rule needs at least one update")
            network = _build_network(statistic, len(taken))
            if mix_MN is None:
                return select_rows(rows, taken), _OrderStatistic(statistic, network, None)
            used = combination.used
            mixing = plan_mixing(mix_MN[np.ix_(taken, used)])
            return select_rows(rows, used), _OrderStatistic(statistic, network, mixing)


def _build_network(statistic: Middle | Closest, num_lines: int) -> Network:
    match statistic:
        case Middle(drop):
            return middle_network(num_lines, drop)
        case Closest():
            return sorting_network(num_lines)


@dataclass(frozen=True, slots=True)
class _CombineTask:
    """Worker task that computes one span of the aggregate."""

    rows: Rows
    work: _Sum | _SumByGroup | _OrderStatistic
    kernel: Kernel
    pool: _ScratchPool
    then: Callable[[int, Row], Any]
    out_D: npt.NDArray[Any] | None = None

    def __call__(self, span: Span) -> Any:
        with self.pool.borrow() as scratch_NC:
            block = self.rows.read(*span, scratch_NC)
            out_C = np.empty(span[1] - span[0], np.float32) if self.out_D is None else self.out_D[slice(*span)]
            match self.work:
                case _Sum(weights_N):
                    self.kernel.weighted_sum(block, weights_N, out_C)
                case _SumByGroup():
                    self.work.compute(self.kernel, block, span[0], out_C)
                case _OrderStatistic(statistic, network, mixing):
                    if isinstance(statistic, Closest):
                        finite = self.kernel.closest(block, network, statistic.count, out_C, mixing)
                    else:
                        finite = self.kernel.middle(block, network, out_C, mixing)
                    if not finite:
                        raise NotFinite("an update has a value that is not finite")
        return self.then(span[0], out_C)
