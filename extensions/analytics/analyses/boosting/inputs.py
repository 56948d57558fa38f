"""Read and validate the arrays of a request."""

from __future__ import annotations

import numpy as np

from ...answer import Integers
from ..method import Request


def read_integers(request: Request, name: str, low: int, high: int, length: int | None = None) -> Integers:
    """Return an input whose values must be integers from ``low`` to ``high``, or raise ``ValueError``."""
    values = np.array(request.inputs.get(name, ()), np.float64)
    if length is not None and len(values) != length:
        raise ValueError(f"the request has {len(values)} values of {name}, expected {length}")
    if not ((low <= values) & (values <= high) & (values == np.floor(values))).all():
        raise ValueError(f"the request's {name} must be integers from {low} to {high}")
    return values.astype(np.int64)
