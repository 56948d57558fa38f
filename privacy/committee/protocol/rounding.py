"""An estimate of each tensor's rounding error from public values: the quantisation steps and the result.

Shape suffixes: T trainable tensors, C consecutive values.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

TOLERANCE: Final = 0.007  # below the promised 1%, since the estimate can be low
_MIN_VALUES: Final = 16  # the result of a smaller tensor is near zero by chance too often
_ZEROS_PER_SMALL_VALUE: Final = 4
_MINOR_FRACTION: Final = 1e-3


@dataclass(frozen=True, slots=True)
class RoundingError:
    """A tensor whose result is probably more than ``TOLERANCE`` from the plain rule's.

    Attributes:
        relative: Estimated L2 norm of the error, divided by that of the tensor's result. At most 1.
        is_minor: Whether the tensor's values and errors are both a thousand times below the whole result's values.
    """

    tensor: int
    relative: float
    is_minor: bool


class RoundingEstimate:
    """Collects statistics of a result, block by block.

    Args:
        steps_T: Each tensor's quantisation step.
        spread: Standard deviation of the error of one value of the result, in steps.
        resolution: Upper bound on the magnitude of the smallest non-zero results, in steps.
    """

    def __init__(self, steps_T: npt.NDArray[np.float64], spread: float, resolution: float) -> None:
        self._errors_T, self._small_T = steps_T * spread, steps_T * resolution
        self._sizes_T, self._squares_T, self._num_nonzero_T, self._num_small_T = np.zeros((4, len(steps_T)))

    @property
    def norm(self) -> float:
        """L2 norm of the result."""
        return float(np.sqrt(self._squares_T.sum()))

    def add(self, result_C: npt.NDArray[np.float32], counts_T: npt.NDArray[np.int64]) -> None:
        """Add a block that has ``counts_T`` values of each tensor."""
        present = np.flatnonzero(counts_T)
        for t, values in zip(present, np.split(result_C, np.cumsum(counts_T[present])[:-1]), strict=True):
            num_nonzero = np.count_nonzero(values)
            self._sizes_T[t] += len(values)
            self._squares_T[t] += np.einsum("c,c", values, values, dtype=np.float64)
            self._num_nonzero_T[t] += num_nonzero
            self._num_small_T[t] += num_nonzero - np.count_nonzero(np.abs(values) > self._small_T[t])

    def list_zero(self) -> list[int]:
        """Return the tensors whose result is zero. Their error cannot be estimated."""
        return np.flatnonzero((self._squares_T == 0) & (self._sizes_T >= _MIN_VALUES)).tolist()

    def list_errors(self) -> tuple[RoundingError, ...]:
        """Return the tensors whose estimated error exceeds the tolerance, the worst first.

        A zero in a sparse update, such as an unused row of an embedding, has no error. Zeros therefore count only in
        proportion to the smallest non-zero values, whose presence suggests that others were rounded to zero.
        """
        sizes_T, norms_T = self._sizes_T, np.sqrt(self._squares_T)
        rounded_T = np.minimum(sizes_T, self._num_nonzero_T + _ZEROS_PER_SMALL_VALUE * self._num_small_T)
        errors_T = self._errors_T * np.sqrt(rounded_T)
        is_minor_T = norms_T + errors_T < _MINOR_FRACTION * self.norm * np.sqrt(sizes_T / sizes_T.sum())
        found = [
            RoundingError(t, min(1.0, float(errors_T[t] / norms_T[t])), bool(is_minor_T[t]))
            for t in np.flatnonzero((errors_T > TOLERANCE * norms_T) & (sizes_T >= _MIN_VALUES)).tolist()
        ]
        return tuple(sorted(found, key=lambda error: (error.is_minor, -error.relative)))
