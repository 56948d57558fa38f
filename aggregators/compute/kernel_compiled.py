"""Bindings for kernels.c, with a fallback to numpy if it was not compiled at installation.

A row is an update and a column is a parameter. ``sorting_network`` defines the lines and runs of a ``Network``.
Shape suffixes: N rows, C columns of a block, P = N + 1 points (the last is the origin).
"""

from __future__ import annotations

import ctypes
import importlib.util
import logging
import struct
from ctypes import POINTER, byref, c_char_p, c_int, c_int32, c_ssize_t, c_void_p
from dataclasses import dataclass
from functools import cache, lru_cache
from itertools import chain
from pathlib import Path
from typing import Any, Self

import numpy as np
import numpy.typing as npt

from ...core.logs import log_event
from .kernel import Kernel
from .kernel_numpy import NumpyKernel
from .mixing import Mixing
from .rows import FLOAT_BYTES, Block, MatrixBlock, select_block
from .sorting_network import Network

log = logging.getLogger(__name__)


@cache
def best_kernel() -> Kernel:
    """Return the compiled kernel if it can be loaded, otherwise the bit-identical numpy kernel."""
    try:
        return CompiledKernel.load()
    except ModuleNotFoundError:
        return NumpyKernel()
    except ImportError as error:
        log_event(log, "compiled_kernel_refused", logging.WARNING, reason=str(error), hint="reinstall foedus")
        return NumpyKernel()


# Must equal VERSION in kernels.c. Increment both when a function's parameters or results change.
VERSION = 3

_ROWS = (c_void_p, c_int, c_ssize_t)  # row pointers, number of rows, number of columns
_SIGNATURES: dict[str, tuple[Any, tuple[Any, ...]]] = {
    "foedus_variant": (c_char_p, ()),
    "foedus_squared_distances": (c_int, (*_ROWS, c_void_p)),
    "foedus_weighted_sum": (None, (*_ROWS, c_void_p, c_void_p)),
    "foedus_order_statistic": (c_int, (*_ROWS, c_void_p, c_void_p, c_int, c_void_p, c_void_p)),
    "foedus_finite": (None, (*_ROWS, c_void_p)),
}


@dataclass(frozen=True, slots=True)
class CompiledKernel:
    """``Kernel`` implemented in C. Calls release the GIL."""

    library: ctypes.CDLL

    @classmethod
    def load(cls, path: Path | None = None) -> Self:
        """Load the shared library at ``path``, by default the one built at installation.

        Raises:
            ModuleNotFoundError: No library was built.
            ImportError: The library cannot be loaded or has another version.
        """
        path = path or _find_library()
        try:
            library = ctypes.CDLL(str(path))
            if (version := library.foedus_version()) != VERSION:
                raise ImportError(f"{path} is version {version}, expected {VERSION}")
            for name, (result, parameters) in _SIGNATURES.items():
                function = getattr(library, name)
                function.restype, function.argtypes = result, parameters
        except (OSError, AttributeError) as error:
            raise ImportError(f"{path} cannot be used: {error}") from None
        return cls(library)

    def __reduce__(self) -> tuple[Any, ...]:
        return best_kernel, ()  # a library cannot be pickled, so each process loads its own

    @property
    def name(self) -> str:
        """Name with the instruction set in use, such as "compiled (avx2)"."""
        return f"compiled ({self.library.foedus_variant().decode()})"

    def squared_distances(self, block: Block, sums_PP: npt.NDArray[np.float64]) -> None:
        """See ``Kernel.squared_distances``."""
        rows = _Rows(block)
        sums = _address(sums_PP, np.float64, (len(block) + 1, len(block) + 1))
        _check(self.library.foedus_squared_distances(*rows.arguments, sums))

    def weighted_sum(self, block: Block, weights_N: npt.NDArray[np.float64], out_C: npt.NDArray[np.float32]) -> None:
        """See ``Kernel.weighted_sum``."""
        weights: list[float] = weights_N.tolist()
        if len(weights) != len(block):
            raise ValueError(f"got {len(weights)} weights for {len(block)} rows")
        if not all(weights):
            block = select_block(block, [row for row, weight in enumerate(weights) if weight])
            weights = [weight for weight in weights if weight]
        rows, out = _Rows(block, out_C.size), _address(out_C, np.float32, out_C.shape)
        self.library.foedus_weighted_sum(*rows.arguments, struct.pack(f"{len(weights)}d", *weights), out)

    def middle(
        self, block: Block, network: Network, out_C: npt.NDArray[np.float32], mixing: Mixing | None = None
    ) -> bool:
        """See ``Kernel.middle``."""
        return self._order_statistic(block, network, 0, out_C, mixing)

    def closest(
        self, block: Block, network: Network, count: int, out_C: npt.NDArray[np.float32], mixing: Mixing | None = None
    ) -> bool:
        """See ``Kernel.closest``."""
        if not 1 <= count <= network.num_lines:
            raise ValueError(f"cannot select the {count} closest of {network.num_lines} values")
        return self._order_statistic(block, network, count, out_C, mixing)

    def _order_statistic(
        self, block: Block, network: Network, closest: int, out_C: npt.NDArray[np.float32], mixing: Mixing | None
    ) -> bool:
        rows = _Rows(block, out_C.size)
        num_inputs = len(block) if mixing is None else len(mixing.mix_MN)
        if network.num_lines != num_inputs:
            raise ValueError(f"a sorting network with {network.num_lines} inputs cannot order {num_inputs} rows")
        plans = None if mixing is None else byref(_pack_mixing(mixing, len(block))), byref(_pack_network(network))
        out, finite = _address(out_C, np.float32, out_C.shape), c_int()
        _check(self.library.foedus_order_statistic(*rows.arguments, *plans, closest, out, byref(finite)))
        return bool(finite)

    def finite(self, block: Block) -> npt.NDArray[np.bool_]:
        """See ``Kernel.finite``."""
        rows, finite_N = _Rows(block), np.empty(len(block), np.bool_)
        self.library.foedus_finite(*rows.arguments, finite_N.ctypes.data)
        return finite_N


def _find_library() -> Path:
    """Return the path of the library built at installation, or raise ``ModuleNotFoundError``."""
    spec = importlib.util.find_spec("._kernels", __package__)
    if spec is None or spec.origin is None:
        raise ModuleNotFoundError("no compiled kernel was built when foedus was installed")
    return Path(spec.origin)


# The C functions do not validate their arguments, so these helpers must.


class _Rows:
    """C arguments (rows, num_rows, columns) of a block, valid while this object is alive."""

    def __init__(self, block: Block, columns: int | None = None) -> None:
        if columns is None:
            columns = block[0].size if block else 0
        if isinstance(block, MatrixBlock) and _has_contiguous_rows(block, columns):
            self._arrays = [block.matrix_NC]
            first, stride = block.matrix_NC.ctypes.data, block.matrix_NC.strides[0]
            addresses = [first + stride * index for index in block.indices]
        else:
            self._arrays = [np.ascontiguousarray(row_C, np.float32) for row_C in block]
            for row_C in self._arrays:
                if row_C.shape != (columns,):
                    raise ValueError(f"a row has shape {row_C.shape}, expected {columns} columns")
            addresses = [row_C.ctypes.data for row_C in self._arrays]
        self.arguments = struct.pack(f"{len(addresses)}P", *addresses), len(addresses), columns


def _has_contiguous_rows(block: MatrixBlock, columns: int) -> bool:
    """Return whether each index is a row of the matrix that holds ``columns`` adjacent float32 values."""
    matrix_NC = block.matrix_NC
    if matrix_NC.dtype != np.float32 or matrix_NC.shape[1:] != (columns,) or matrix_NC.strides[1] != FLOAT_BYTES:
        return False
    return min(block.indices, default=-1) >= 0 and max(block.indices) < len(matrix_NC)


def _address(array: npt.NDArray[Any], dtype: type, shape: tuple[int, ...]) -> int:
    if array.dtype != dtype or array.shape != shape or not array.flags.c_contiguous or not array.flags.writeable:
        raise ValueError(f"the output is {array.dtype} {array.shape}, expected contiguous {dtype.__name__} {shape}")
    return int(array.ctypes.data)


class _Network(ctypes.Structure):
    """The ``network`` struct of kernels.c."""

    _fields_ = (
        ("runs", POINTER(c_int32)),
        ("kept", POINTER(c_int32)),
        ("num_runs", c_int),
        ("num_kept", c_int),
        ("num_lines", c_int),
    )


class _Mixing(ctypes.Structure):
    """The ``mixing`` struct of kernels.c."""

    _fields_ = (
        ("scales", c_void_p),
        ("steps", c_void_p),
        ("sources", c_void_p),
        ("weights", c_void_p),
        ("num_steps", c_int),
        ("num_slots", c_int),
    )


@lru_cache(maxsize=64)
def _pack_network(network: Network) -> _Network:
    """Convert a network for C. The struct keeps its arrays alive."""
    runs = (c_int32 * (3 * len(network.runs)))(*chain.from_iterable(network.runs))
    kept = (c_int32 * len(network.kept))(*network.kept)
    return _Network(runs, kept, len(network.runs), len(network.kept), network.num_lines)


def _pack_mixing(mixing: Mixing, num_rows: int) -> _Mixing:
    """Convert a mixing plan for C. The caller must keep ``mixing`` alive."""
    if mixing.mix_MN.shape[1] != num_rows:
        raise ValueError(f"a mixing matrix with {mixing.mix_MN.shape[1]} columns cannot mix {num_rows} rows")
    arrays = mixing.scales_N, mixing.steps_S2, mixing.sources_T, mixing.weights_T
    addresses = (None if array is None else array.ctypes.data for array in arrays)
    return _Mixing(*addresses, len(mixing.steps_S2), mixing.num_slots)


def _check(failed: int) -> None:
    if failed:
        raise MemoryError("out of memory while allocating a block of columns for aggregation")
