"""FLTrust: updates are weighted by their cosine similarity to a trusted update.

Shape suffixes: N updates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ...errors import InvalidUpdate
from ..decision import Decision, decide_weighted_sum
from ..geometry import Geometry, cosines
from ..protocols import Reference, require_count, require_sites


@dataclass(frozen=True, slots=True)
class FLTrust:
    """FLTrust (Cao et al. 2021, equations 2 to 4). Requires n > f.

    The result is Σ t_i (‖g_0‖ / ‖g_i‖) g_i / Σ t_i with trust scores t_i = max(0, cos(g_i, g_0)), or zero if all t_i
    are 0. The reference row g_0 is trained on a clean root dataset of about a hundred examples similar to the sites'
    data. t_i is 0 if the norm of g_i is 0 or differs from that of g_0 by a factor above 1e5. The reported scores are
    1 - t_i.

    Robustness comes from g_0, so no honest majority is needed. There is no per-round bound: a Byzantine update almost
    orthogonal to g_0 gets a small weight but the full norm of g_0.

    Attributes:
        f: Number of Byzantine sites to tolerate. If None, any number of sites is accepted.
    """

    f: int | None = None
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "required"

    def __post_init__(self) -> None:
        if self.f is not None:
            require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > f."""
        f = self.f or 0
        require_sites("fltrust", n, f, f + 1)

    def judge(self, geometry: Geometry, shares_N: npt.NDArray[np.float64]) -> Decision:  # noqa: ARG002 (unweighted)
        """Weight the updates by trust score and rescale them to the norm of the single reference row."""
        n = geometry.num_updates
        self.require(n)
        if geometry.num_references != 1:
            raise InvalidUpdate(f"fltrust got {geometry.num_references} reference updates, expected one trusted update")
        trust_N = np.maximum(cosines(geometry)[:n, n], 0)
        trusted_N = trust_N > 0
        weights_N = np.zeros(n)
        lengths = geometry.norms_N[trusted_N]
        weights_N[trusted_N] = trust_N[trusted_N] / trust_N.sum() * np.sqrt(geometry.squared_PP[n, -1]) / lengths
        return decide_weighted_sum(weights_N, 1 - trust_N)
