"""Label distribution of a partition, as statistics, a text table and an SVG chart.

Shape suffixes: S sites, C classes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from html import escape

import numpy as np
import numpy.typing as npt

from ...core.output import table
from .partitioners import Indices

SHADES = " ░▒▓█"
ROW, COLUMN, LEFT, TOP = 18, 24, 110, 24  # cell size and margins of the chart, in pixels


@dataclass(frozen=True, slots=True, eq=False)
class Holdings:
    """Example counts by site and class.

    Attributes:
        sites: The site names.
        classes: All labels in the dataset.
        counts_SC: The number of examples of each class at each site.
    """

    sites: tuple[str, ...]
    classes: tuple[str, ...]
    counts_SC: npt.NDArray[np.int64]

    @classmethod
    def of(cls, labels: npt.ArrayLike, sites: Sequence[Indices] | Mapping[str, Indices]) -> Holdings:
        """Count the labels of each site's examples; sites without names are numbered from 0."""
        named = sites if isinstance(sites, Mapping) else {str(number): part for number, part in enumerate(sites)}
        classes, inverse_N = np.unique(np.asarray(labels), return_inverse=True)
        counts = [np.bincount(inverse_N[part], minlength=len(classes)) for part in named.values()]
        names = tuple(str(label).removesuffix(".0") for label in classes)
        return cls(tuple(named), names, np.array(counts, np.int64).reshape(-1, len(classes)))

    @property
    def sizes_S(self) -> npt.NDArray[np.int64]:
        """The number of examples at each site."""
        sizes_S: npt.NDArray[np.int64] = self.counts_SC.sum(axis=1)
        return sizes_S

    @property
    def distances_S(self) -> npt.NDArray[np.float64]:
        """The total variation distance ½ Σ_c |p_s(c) - p(c)| of each site's labels from the global distribution.

        It is 0 for IID labels, approaches 1 for disjoint labels, and is NaN for an empty site.
        """
        with np.errstate(invalid="ignore"):
            shares_SC = self.counts_SC / self.sizes_S[:, None]
        global_C = self.counts_SC.sum(axis=0) / self.counts_SC.sum()
        distances_S: npt.NDArray[np.float64] = np.abs(shares_SC - global_C).sum(axis=1) / 2
        return distances_S

    @property
    def mean_distance(self) -> float:
        """The label skew: the mean of ``distances_S`` over non-empty sites."""
        return float(np.nanmean(self.distances_S))

    def text(self) -> str:
        """Return a table of each site's size, distance and class shares, the latter as shaded blocks."""
        max_C = np.maximum(self.counts_SC.max(axis=0), 1)
        levels_SC = np.ceil(self.counts_SC / max_C * (len(SHADES) - 1)).astype(int)
        rows = [
            (name, size, f"{distance:.2f}", "".join(SHADES[level] * 2 for level in levels_C))
            for name, size, distance, levels_C in zip(
                self.sites, self.sizes_S, self.distances_S, levels_SC, strict=True
            )
        ]
        return table(("SITE", "EXAMPLES", "DISTANCE", f"CLASSES {self.classes[0]} TO {self.classes[-1]}"), rows)

    def svg(self) -> str:
        """Return an SVG bubble chart of sites by classes, with areas proportional to example counts."""
        width, height = LEFT + COLUMN * len(self.classes) + 10, TOP + ROW * len(self.sites) + 10
        largest = max(int(self.counts_SC.max(initial=0)), 1)
        parts = [
            f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}" width="{width}" '
            'font-family="sans-serif" font-size="11" fill="currentColor">'
        ]
        for column, label in enumerate(self.classes):
            parts.append(f'<text x="{_x(column)}" y="{TOP - 8}" text-anchor="middle">{escape(label)}</text>')
        for row, (name, counts_C) in enumerate(zip(self.sites, self.counts_SC.tolist(), strict=True)):
            parts.append(f'<text x="{LEFT - 8}" y="{_y(row) + 4}" text-anchor="end">{escape(name)}</text>')
            parts += [
                f'<circle cx="{_x(column)}" cy="{_y(row)}" r="{ROW / 2 * (count / largest) ** 0.5:.2f}" fill="#4e79a7">'
                f"<title>{escape(name)}: {count} of class {escape(self.classes[column])}</title></circle>"
                for column, count in enumerate(counts_C)
                if count
            ]
        return "\n".join([*parts, "</svg>", ""])


def _x(column: int) -> int:
    return LEFT + COLUMN * column + COLUMN // 2


def _y(row: int) -> int:
    return TOP + ROW * row + ROW // 2
