"""The comparison of one site's histograms with the common scale. See docs/design/scaling.md.

It finds another unit, codes for missing values and swapped columns, and tolerates other patients.
Shape suffixes: F columns, H bins.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ...core.notice import Notice
from ..interface import Vector
from .histograms import NUM_BINS, Estimate, Floats, list_estimates

# The widest gap that other patients explain, in the site's own spreads and in the common ones.
OWN_SPREADS, COMMON_SPREADS = 20.0, 14.0
LEAST_DISTANCE = 0.12  # of the centres, in common scales; a site may lack the large values of a skewed column
MOST_NOISE = 0.15  # relative to a column
SWAPPED, SWAP_GAIN = 1.0, 3.0  # a swapped column's least distance, in sums of both scales, and a swap's gain
# Below this distance, a swapped column also needs this share of the other's scale. Selected patients have less.
CLEARLY_SWAPPED, SWAP_SPREAD = 1.3, 1 / 3
MAX_LISTED = 10
IN_LOG = "Its log has the exact comparison."


@dataclass(frozen=True, slots=True)
class Mismatch:
    """A column's centre and scale at the site and in the model, and the column that it seems to be instead."""

    column: int
    own: tuple[float, float]
    common: tuple[float, float]
    resembles: int | None = None

    def describe(self, names: Sequence[str]) -> str:
        """Return a sentence for the site's administrator."""
        own, common = ("{:.3g} ± {:.3g}".format(*pair) for pair in (self.own, self.common))
        cause = "Check that this site and the others use one unit, and NaN for missing values."
        if self.resembles is not None:
            cause = f"It may be swapped with {names[self.resembles]}."
        return f"The site's {names[self.column]} is {own}, but the model expects {common}. {cause}"


def compare_columns(histograms: Floats | Vector, scale_S: Sequence[float] | Vector) -> list[Mismatch]:
    """Return the columns that differ grossly from the scale. A column that the noise hides does not differ."""
    estimates = list_estimates(np.asarray(histograms, np.float64).reshape(-1, NUM_BINS))
    centres_F, scales_F, *_, noises_F = np.array(estimates).T
    common_centres_F, common_scales_F = np.asarray(scale_S, np.float64).reshape(-1, 2).T
    is_unscaled_F = (common_scales_F == 1) & (common_centres_F >= 0) & (common_centres_F <= 1)  # a flag, or hidden
    is_known_F = (scales_F > 0) & (noises_F < MOST_NOISE) & (common_scales_F > 0) & ~is_unscaled_F
    is_apart_F = np.array([*map(_is_apart, estimates, common_centres_F, common_scales_F)])
    with np.errstate(all="ignore"):  # the unknown columns
        distances_FF = np.abs(centres_F[:, None] - common_centres_F) / (scales_F[:, None] + common_scales_F)
    distances_F = distances_FF.diagonal()
    fits_FF = (SWAP_GAIN * distances_FF < distances_F[:, None]) & (is_known_F & (distances_F > SWAPPED))
    fits_FF &= (scales_F[:, None] > SWAP_SPREAD * common_scales_F) | (distances_F > CLEARLY_SWAPPED)
    is_swapped_FF = fits_FF & fits_FF.T
    mismatches = []
    for column in np.flatnonzero(is_known_F & (is_apart_F | is_swapped_FF.any(axis=1))).tolist():
        resembles = None
        if is_swapped_FF[column].any():
            resembles = int(np.where(is_swapped_FF[column], distances_FF[column], np.inf).argmin())
        own, common = (centres_F[column], scales_F[column]), (common_centres_F[column], common_scales_F[column])
        mismatches.append(Mismatch(column, own, common, resembles))
    return mismatches


def _is_apart(own: Estimate, centre: float, scale: float) -> bool:
    """Return whether the gap between a site's values and the common centre is too wide for either spread.

    A site with another unit widens the common scale, but not its own spread.
    """
    gap, size = max(own.low - centre, centre - own.high), abs(own.centre)
    doubt = (6 * own.noise) ** 2  # noise cuts off the tails, which makes a column look narrow
    hidden = (3 * own.noise) ** 0.5  # how far a mode that the site's noise hides can move the centre
    if gap <= 0 or abs(own.centre - centre) <= max(LEAST_DISTANCE, hidden, 3 * doubt) * scale:
        return False
    is_code = own.low == own.high and size > abs(centre)
    # An attribute of the site barely varies there, and a referral centre's values can be several times the usual ones.
    own_spread = 1.0 if is_code else max(own.scale + doubt * size, min(1.0, 0.1 * size))
    # A small site with a larger unit may account for the whole scale. This is then the centre of the other sites.
    others = centre - scale**2 / (own.centre - centre)
    is_multiple = 0.1 * scale < centre < own.low and gap > max(1.5 * scale, 0.4 * COMMON_SPREADS * others)
    is_remote = gap > COMMON_SPREADS * max(scale, 0.4 * abs(centre))
    return gap + 0.75 * scale > OWN_SPREADS * own_spread or is_multiple or is_remote


def warn_of_mismatch(site: str, columns: Sequence[str], details: str = IN_LOG, *, is_accepted: bool = False) -> Notice:
    """Return the notice for the researcher. A verdict begins with the warning."""
    text = f"At {site}, the values of {', '.join(columns[:MAX_LISTED])} differ grossly from the model's scale."
    if is_accepted:
        return Notice(f"columns_accepted_{site}", f"{text} Its administrator has accepted that.", "info")
    cause = "The site may use another unit or another order of columns, and its predictions are then wrong."
    return Notice(f"columns_differ_{site}", f"{text} {cause} {details}")
