"""Where the privacy curves of a running total are kept. ``accounting.curves`` computes them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

Curve: TypeAlias = tuple[npt.NDArray[np.float64], ...]

NUM_VERSIONS = 3  # of each curve, since a thread may still work with an earlier total


class CurveStore:
    """The latest versions of each curve, in memory. Threads may share it."""

    def __init__(self) -> None:
        self._versions: dict[str, dict[str, Curve]] = {}

    def read(self, name: str) -> Mapping[str, Curve]:
        """Return the known versions of a curve, by the digest of their total."""
        return self._versions.get(name, {})

    def write(self, name: str, sha256: str, curve: Curve) -> None:
        """Add a version of a curve."""
        self._remember(name, sha256, curve)

    def _remember(self, name: str, sha256: str, curve: Curve) -> None:
        self._versions[name] = dict([*self._versions.get(name, {}).items(), (sha256, curve)][-NUM_VERSIONS:])
