"""Agreement weighting, a rule for updates with DP-SGD noise. See docs/design/agreement.md.

Every operation here gives the same bits on all machines, because a committee's members must compute equal weights.
Shape suffixes: N updates, G groups of tensors, O = N - 1 other updates.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import numpy.typing as npt

from ..decision import Decision, GroupedSum
from ..geometry import GroupGeometry
from ..protocols import Reference, require_count, require_sites

Floats = npt.NDArray[np.float64]

# These constants are part of the committee's protocol.
MAX_RADIUS = 2.0  # in median norms
USUAL_STRENGTH, SUSPECT_STRENGTH = 1.5, 2.0  # see ``_penalise_missing_noise``
DECAY = 0.7  # of a score, per round in which its site takes part
MARGIN, RAMP = 0.5, 1.5  # a weight starts to fall at this excess score, and falls over this further range
MIN_WEIGHT = 0.02  # relative to a full weight
MIN_TYPICAL_COSINE = 1e-6  # smaller cosines are rounding error


@dataclass(frozen=True, slots=True)
class Agreement:
    """Clip each group of tensors to a robust norm, and lower the weight of sites that oppose the others.

    Requires n > 2f. DP noise dominates the distances between updates, but nearly cancels in their inner products,
    because it is independent between sites. A site's score adds up, with decay, how strongly it opposed the
    others. Whatever the scores, n - f sites keep the full weight.

    The rule is a heuristic. It guarantees only that each group of the result is at most twice as long as in the
    longest honest update.

    Attributes:
        f: Number of Byzantine sites to tolerate.
    """

    f: int
    weighable: ClassVar[bool] = False
    reference: ClassVar[Reference] = "none"

    def __post_init__(self) -> None:
        require_count("f", self.f)

    def require(self, n: int) -> None:
        """Raise ``TooFewUpdates`` unless n > 2f."""
        require_sites("agreement", n, self.f, 2 * self.f + 1)

    def judge_groups(self, geometry: GroupGeometry, scores_N: Floats) -> Decision:
        """Clip and weight the updates, given their sites' scores from earlier rounds."""
        n = len(scores_N)
        self.require(n)
        factors_GN = _clip_groups(geometry.norms_GN, self.f)
        if self.f:
            scores_N = DECAY * scores_N + _measure_opposition(geometry.compute_cosines(factors_GN), self.f)
        excess_N = scores_N - np.sort(scores_N)[n - 1 - self.f]
        weights_N = np.clip(1 - (excess_N - MARGIN) / RAMP, MIN_WEIGHT, 1)
        return Decision(GroupedSum(weights_N / weights_N.sum(), factors_GN, geometry.sizes), tuple(range(n)), scores_N)


def _clip_groups(norms_GN: Floats, f: int) -> Floats:
    """Return the factors that bound each group's norm.

    Where noise dominates, honest norms are alike, and the radius leaves an attacker no room. Where they differ, it
    grows by their spread, since the site with a class of its own has the longest update.
    """
    sorted_GN = np.sort(norms_GN)
    low_G1, median_G1, high_G1 = (sorted_GN[:, [rank]] for rank in (f, (norms_GN.shape[1] - 1) // 2, -1 - f))
    radii_G1 = np.minimum(high_G1 + (high_G1 - low_G1), MAX_RADIUS * median_G1)
    return np.asarray(np.divide(radii_G1, norms_GN, out=np.ones_like(norms_GN), where=norms_GN > radii_G1))


def _measure_opposition(cosines_NN: Floats, f: int) -> Floats:
    """Return by how much each of the f most opposed sites exceeds the next one, and zero for the rest."""
    n = len(cosines_NN)
    cosines_NO = np.sort(cosines_NN[~np.eye(n, dtype=bool)].reshape(n, n - 1))
    # More noise shrinks the cosines and makes an attack more harmful, so they count relative to a typical one.
    typical = max(float(np.median(np.abs(cosines_NO))), MIN_TYPICAL_COSINE)
    # A site's f - 1 largest cosines may be those with its colluders.
    opposition_N = _penalise_missing_noise(cosines_NO, f) - cosines_NO[:, : n - f].mean(axis=1) / typical
    # A site that is merely unrelated to the others loses nothing, however well they agree among themselves.
    tolerated = max(0.0, np.sort(opposition_N)[-1 - f])
    return np.asarray(np.maximum(opposition_N - tolerated, 0))


def _penalise_missing_noise(cosines_NO: Floats, f: int) -> Floats:
    """Return up to 1 for unusually large cosines of either sign, which suggest poison in place of noise.

    A much larger honest site has such cosines too. The penalty is bounded, so that its agreement outweighs it.
    """
    strength_N = np.sqrt(np.square(cosines_NO).mean(axis=1))
    strength_N /= max(np.sort(strength_N)[-1 - f], MIN_TYPICAL_COSINE)
    return np.asarray(np.clip((strength_N - USUAL_STRENGTH) / (SUSPECT_STRENGTH - USUAL_STRENGTH), 0, 1))
