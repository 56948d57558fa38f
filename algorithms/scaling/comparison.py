"""The comparison of one site's histograms with the common scale. See docs/design/scaling.md.

It finds another unit and swapped columns, and tolerates other patients. Shape suffixes: F columns, H bins.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from ...core.notice import Notice
from ..interface import Vector
from .histograms import NUM_BINS, Floats, Mask, estimate_columns, find_shares

# Sites differ more in a wide column, so two limits depend on the common coefficient of variation.
VARIATIONS = (0.0, 0.35, 0.6, 1.1)
LEAST_FACTORS = (8.5, 9.0, 18.0, 50.0)  # that count as another unit
MOST_SHARED = (0.25, 0.25, 0.25, 0.05)  # the site's count at the expected magnitudes, relative to its fullest bin
SHAPE_TOLERANCE, ANY_SHAPE = 2.0, 40.0  # how much the relative spread may grow, unless the factor exceeds the second
FAR = 7.0  # a distance of the centres, in sums of both scales, that other patients do not explain
SWAPPED, SWAP_GAIN = 1.0, 3.0  # the least such distance of two swapped columns, and the factor by which a swap cuts it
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
        cause = "Check its unit."
        if self.resembles is not None:
            cause = f"It may be swapped with {names[self.resembles]}."
        return f"The site's {names[self.column]} is {own}, but the model expects {common}. {cause}"


def compare_columns(histograms: Floats | Vector, scale_S: Sequence[float] | Vector) -> list[Mismatch]:
    """Return the columns that differ grossly from the scale. A column that the noise hides does not differ."""
    counts_FH = np.asarray(histograms, np.float64).reshape(-1, NUM_BINS)
    centres_F, scales_F = estimate_columns(counts_FH)
    common_centres_F, common_scales_F = np.asarray(scale_S, np.float64).reshape(-1, 2).T
    is_known_F = (scales_F > 0) & (common_scales_F > 0)
    with np.errstate(all="ignore"):  # the unknown columns
        distances_FF = np.abs(centres_F[:, None] - common_centres_F) / (scales_F[:, None] + common_scales_F)
        ratios_F = np.hypot(centres_F, scales_F) / np.hypot(common_centres_F, common_scales_F)
        factors_F = np.maximum(ratios_F, 1 / ratios_F)
        variations_F = common_scales_F / np.abs(common_centres_F)
        is_multiple_F = factors_F > np.interp(variations_F, VARIATIONS, LEAST_FACTORS)
        is_multiple_F &= (scales_F < SHAPE_TOLERANCE * ratios_F * common_scales_F) | (factors_F > ANY_SHAPE)
    distances_F = distances_FF.diagonal()
    is_other_unit_F = is_multiple_F | (distances_F > FAR)
    # The noise can make a sparse column look like a flag, and the estimate for a bimodal one may follow either mode.
    is_other_unit_F &= ~_is_flag(centres_F, scales_F) & ~_is_flag(common_centres_F, common_scales_F)
    steps_F = np.where(ratios_F < 1, 4.0, 0.25)  # one coarse bin, away from the site's values
    shares_F = sum(find_shares(counts_FH, common_centres_F * steps_F**power) for power in range(3))
    is_other_unit_F &= (factors_F < 4) | (shares_F < np.interp(variations_F, VARIATIONS, MOST_SHARED))
    fits_FF = (SWAP_GAIN * distances_FF < distances_F[:, None]) & (is_known_F & (distances_F > SWAPPED))
    fits_FF &= (scales_F[:, None] > SWAP_SPREAD * common_scales_F) | (distances_F > CLEARLY_SWAPPED)
    is_swapped_FF = fits_FF & fits_FF.T
    mismatches = []
    for column in np.flatnonzero(is_known_F & (is_other_unit_F | is_swapped_FF.any(axis=1))).tolist():
        resembles = None
        if is_swapped_FF[column].any():
            resembles = int(np.where(is_swapped_FF[column], distances_FF[column], np.inf).argmin())
        own, common = (centres_F[column], scales_F[column]), (common_centres_F[column], common_scales_F[column])
        mismatches.append(Mismatch(column, own, common, resembles))
    return mismatches


def _is_flag(centres_F: Floats, scales_F: Floats) -> Mask:
    return np.asarray((scales_F == 1) & (centres_F >= 0) & (centres_F <= 1))


def warn_of_mismatch(site: str, columns: Sequence[str], details: str = IN_LOG, *, is_accepted: bool = False) -> Notice:
    """Return the notice for the researcher. A verdict begins with the warning."""
    text = f"At {site}, the values of {', '.join(columns[:MAX_LISTED])} differ grossly from the model's scale."
    if is_accepted:
        return Notice(f"columns_accepted_{site}", f"{text} Its administrator has accepted that.", "info")
    cause = "The site may use another unit or another order of columns, and its predictions are then wrong."
    return Notice(f"columns_differ_{site}", f"{text} {cause} {details}")
