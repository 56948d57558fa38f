"""What came of a partition: how many examples of which class each site holds, in figures and as a picture.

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
ROW, COLUMN, LEFT, TOP = 18, 24, 110, 24


@dataclass(frozen=True, slots=True, eq=False)
class Holdings:
    """How many examples of which class each site holds.

    Attributes:
        sites: their names.
        classes: the labels that occur anywhere.
        counts_SC: int64.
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
        """How many examples each site has."""
        sizes_S: npt.NDArray[np.int64] = self.counts_SC.sum(axis=1)
        return sizes_S

    @property
    def distances_S(self) -> npt.NDArray[np.float64]:
        """Total variation between each site's distribution of labels and that of all: 0 alike, near 1 strangers.

        ½ Σ_c |p_s(c) - p(c)|; NaN of a site without examples.
        """
        with np.errstate(invalid="ignore"):
            shares_SC = self.counts_SC / self.sizes_S[:, None]
        everyone_C = self.counts_SC.sum(axis=0) / self.counts_SC.sum()
        distances_S: npt.NDArray[np.float64] = np.abs(shares_SC - everyone_C).sum(axis=1) / 2
        return distances_S

    @property
    def mean_distance(self) -> float:
        """The mean of ``distances_S`` over the sites that have examples: how much the sites' labels differ."""
        return float(np.nanmean(self.distances_S))

    def text(self) -> str:
        """One line per site: its size, its distance from all, and a shade for its share of each class."""
        most_C = np.maximum(self.counts_SC.max(axis=0), 1)
        levels_SC = np.ceil(self.counts_SC / most_C * (len(SHADES) - 1)).astype(int)
        rows = [
            (name, size, f"{distance:.2f}", "".join(SHADES[level] * 2 for level in levels_C))
            for name, size, distance, levels_C in zip(
                self.sites, self.sizes_S, self.distances_S, levels_SC, strict=True
            )
        ]
        return table(("SITE", "EXAMPLES", "DISTANCE", f"CLASSES {self.classes[0]} TO {self.classes[-1]}"), rows)

    def svg(self) -> str:
        """A picture: one row per site, one column per class, discs whose areas are numbers of examples."""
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
