"""Kernel interface: the inner loops of aggregation, on one block of columns.

The order and rounding of every operation are specified here, so the compiled and numpy kernels give bit-identical
results on every machine.

A row is an update and a column is a parameter. A line is a wire of a sorting network, with one value per column.
Shape suffixes: N rows, C columns of a block, P = N + 1 points (the last is the origin).
"""

from __future__ import annotations

from typing import Protocol

import numpy as np
import numpy.typing as npt

from .mixing import Mixing
from .rows import Block
from .sorting_network import Network

# Squared differences are summed in float32 within each SIMD lane of a chunk, and in float64 across lanes and chunks.
# Blocks start at multiples of CHUNK_COLUMNS.
CHUNK_COLUMNS = 1024
LANES = 16


class Kernel(Protocol):
    """Stateless, thread-safe inner loops over float32 rows of equal length. Results are written in place."""

    @property
    def name(self) -> str:
        """Name of the implementation, such as "numpy" or "compiled (avx2)"."""
        ...

    def squared_distances(self, block: Block, sums_PP: npt.NDArray[np.float64]) -> None:
        """Add the block's contribution to the symmetric matrix of squared distances.

        For each pair and chunk, lane l adds (x_k - y_k)² for k = l, l + 16, … in float32, in that order. The 16 lanes
        are widened to float64, reduced by adding the second half to the first four times, and added to the pair's sum.
        The last chunk is padded with zeros. An infinite sum stays infinite.
        """
        ...

    def weighted_sum(self, block: Block, weights_N: npt.NDArray[np.float64], out_C: npt.NDArray[np.float32]) -> None:
        """Write Σ w_i x_i, accumulated in row order in float64 without fused multiply-add.

        Rows of weight 0 are not read, so NaN in them has no effect.
        """
        ...

    def middle(
        self, block: Block, network: Network, out_C: npt.NDArray[np.float32], mixing: Mixing | None = None
    ) -> bool:
        """Write the mean of the network's kept lines for each column, and return whether the block is finite.

        The lines are summed in order from +0 and divided in float64. The output is undefined for a non-finite block.
        Checking here, while the values are in the cache, saves a pass.

        With ``mixing``, the block is first replaced by its mixtures: one ``weighted_sum`` per row of the mixing matrix.
        """
        ...

    def closest(
        self, block: Block, network: Network, count: int, out_C: npt.NDArray[np.float32], mixing: Mixing | None = None
    ) -> bool:
        """Write the mean of the ``count`` values closest to each median, and return whether the block is finite.

        The network must sort the lines l fully. Let m = l[(n-1)//2] + l[n//2], and fill ``count`` slots with the first
        lines. For k = 0 … n-count-1 in order, slot k mod count becomes l[k+count] if l[k+count] + l[k] < m, which means
        that it is closer to the median than l[k]. The slots are summed in order from +0 and divided by ``count``, all
        in float64. A sliding-window sum would lose all precision to one large negative outlier.

        See ``middle`` for ``mixing``.
        """
        ...

    def finite(self, block: Block) -> npt.NDArray[np.bool_]:
        """Return, for each row, whether all its values in the block are finite."""
        ...
