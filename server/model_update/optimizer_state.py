"""Persistent state of a server optimizer: a safetensors file with one D x S float32 tensor, ``states``.

The states of a coordinate are adjacent, so the file is read, written and hashed sequentially along with the model.

Shape suffixes: D trainable values, S states, C the coordinates of one block.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from ...aggregators.compute.columns import FileColumns
from ...core.files import read_exactly
from ...errors import Corrupt
from ...models.layout import Layout
from ...models.modelfile import encode_table
from .optimizers import ServerOptimizer, States

FLOAT_BYTES = 4


def state_header(optimizer: ServerOptimizer, layout: Layout) -> bytes:
    """Build the file header, which records the optimizer's name and the layout digest."""
    shape = [layout.num_trainable, len(optimizer.initial_states)]
    table = {
        "__metadata__": {"foedus.layout_digest": layout.digest, "foedus.server_optimizer": optimizer.name},
        "states": {"dtype": "F32", "shape": shape, "data_offsets": [0, FLOAT_BYTES * shape[0] * shape[1]]},
    }
    return encode_table(table)


def interleave_states(states: States) -> npt.NDArray[np.float32]:
    """Arrange the states of one block in file order, C x S."""
    return np.ascontiguousarray(np.stack(states, axis=1))


@dataclass(frozen=True, slots=True)
class FreshState:
    """The optimizer state before the first round: one constant for each of the S states."""

    values: tuple[float, ...]

    def read(self, start: int, stop: int) -> States:
        """Return S arrays of ``stop - start`` values."""
        return tuple(np.full(stop - start, value, np.float32) for value in self.values)


@dataclass(frozen=True, slots=True)
class StoredState:
    """The optimizer state written by an earlier round."""

    columns: FileColumns

    @staticmethod
    def open(path: Path, optimizer: ServerOptimizer, layout: Layout) -> StoredState:
        """Open a state file and check its header.

        Raises:
            Corrupt: The file is truncated, or belongs to another optimizer or layout.
            StoreError: The file cannot be read.
        """
        expected = state_header(optimizer, layout)
        seen = bytearray(len(expected))
        read_exactly(path, 0, memoryview(seen))
        if seen != expected:
            raise Corrupt(f"{path} does not hold valid {optimizer.name} state for this run's model")
        return StoredState(FileColumns(path, len(expected), len(optimizer.initial_states)))

    def read(self, start: int, stop: int) -> States:
        """Read S arrays of ``stop - start`` values. Raise ``Corrupt`` if the file is truncated."""
        block_CS = self.columns.read(start, stop).reshape(stop - start, self.columns.width)
        return tuple(np.ascontiguousarray(block_CS[:, index]) for index in range(self.columns.width))
