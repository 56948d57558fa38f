"""Validation of the vectors that an algorithm's server half sends with the model, as a safetensors file."""

from __future__ import annotations

from pathlib import Path

import safetensors.numpy
from safetensors import SafetensorError

from ....algorithms.extras import bound_broadcast_bytes, list_downloads, validate_extras
from ....algorithms.interface import Tensors
from ....core.files import storage_errors
from ....errors import ConfigError, InvalidUpdate, ProtocolError
from ....models.layout import Layout
from ....plan import AlgorithmPlan


def require_broadcast_size(num_bytes: int, algorithm: AlgorithmPlan | None, layout: Layout) -> None:
    """Raise ProtocolError if a broadcast is announced as larger than the algorithm declares."""
    if num_bytes > (largest := bound_broadcast_bytes(algorithm, layout)):
        raise ProtocolError(f"the server announced a broadcast of {num_bytes} bytes, expected at most {largest}")


def read_broadcast(path: Path | None, algorithm: AlgorithmPlan | None, layout: Layout) -> Tensors:
    """Return the vectors of a downloaded file, or {} if there is none.

    Raises:
        ProtocolError: They are not the finite vectors that the algorithm declares.
        StoreError: The file cannot be read.
    """
    if path is None or algorithm is None:
        return {}
    with storage_errors(f"reading {path}"):
        content = path.read_bytes()
    try:
        return validate_extras(algorithm.name, list_downloads(algorithm, layout), safetensors.numpy.load(content))
    except (SafetensorError, ConfigError, InvalidUpdate, KeyError, TypeError, ValueError) as error:
        raise ProtocolError(f"the server sent an invalid broadcast: {str(error)[:300]}") from None
