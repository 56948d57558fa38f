"""A vector in a file that a block function reads besides its rows, such as the model or an optimizer's state."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import numpy as np
import numpy.typing as npt

from ...core.files import read_exactly
from .rows import FLOAT_BYTES


@dataclass(frozen=True, slots=True)
class FileColumns:
    """Little-endian float32 values from ``offset_bytes`` on, with ``width`` adjacent values for each column."""

    path: Path
    offset_bytes: int
    width: int = 1

    def read(self, start: int, stop: int) -> npt.NDArray[np.float32]:
        """Return the values of some columns in a new flat array, or raise ``StoreError``."""
        values = np.empty(self.width * (stop - start), np.float32)
        read_exactly(self.path, self.offset_bytes + FLOAT_BYTES * self.width * start, values.data.cast("B"))
        return values
