"""Named arrays in a safetensors file."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, TypeAlias

import numpy.typing as npt
import safetensors
from safetensors.numpy import save

from ...core.files import atomic_write, storage_errors
from ...errors import Corrupt

Arrays: TypeAlias = dict[str, npt.NDArray[Any]]


def write_arrays(path: Path, arrays: Arrays, metadata: Mapping[str, str] | None = None) -> None:
    """Write a safetensors file that appears only when it is whole, and on the disk.

    Raises:
        StoreError: it cannot be written.
    """
    with atomic_write(path, mode=0o600) as file:
        file.write(save(arrays, dict(metadata or {})))


def read_arrays(path: Path) -> tuple[Arrays, dict[str, str]]:
    """The arrays and the metadata of a safetensors file.

    Raises:
        Corrupt: it is none.
        StoreError: it cannot be read.
    """
    with storage_errors(f"reading {path}"):
        try:
            with safetensors.safe_open(path, "numpy") as file:
                return {name: file.get_tensor(name) for name in file.keys()}, file.metadata() or {}  # noqa: SIM118
        except (safetensors.SafetensorError, AttributeError, TypeError, ValueError) as error:
            # The last three are of what others may send: types that numpy has not, and shapes of no size.
            raise Corrupt(f"{path} is no safetensors file for numpy: {error}") from None
