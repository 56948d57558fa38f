"""Tell a column of bands, such as ``<=20``, ``20-50`` and ``>50``, from numbers of which some are censored."""

from __future__ import annotations

import re
from collections.abc import Collection

from .numbers import looks_numeric

MAX_BANDS = 100
_MAX_LENGTH = 60
_MAX_COUNTS = 10

_NUMBER = r"\d[\d.,']*"
_BELOW = re.compile(
    r"(?i)(=?[<≤≦]|under|below|less than|up to|unter|bis|moins de|menos de|hasta)[= ]*[-$€£.]?\d"
    r"|.*\d.* (or|and|&) (less|under|below|younger|fewer)"
)
_ABOVE = re.compile(
    r"(?i)(=?[>≥≧]|over|above|more than|at least|über|ab|plus de|más de)[= ]*[-$€£.]?\d"
    rf"|{_NUMBER}\D*(\+(?!\d)|plus|[<≤≦]=?$|(or|and|&) (more|over|above|older|up)|und (mehr|älter)|et plus|[oy] más)"
)
_RANGE = re.compile(
    rf"(?i)[<>=≤≥≦≧ $€£-]*{_NUMBER}[^\d-]{{0,8}}?(-|[–—~〜]|\.\.| (to|and|bis|à|a|tot) |[<≤≦])[<>=≤≦ $€£-]*(under )?\d"
    rf"|[\[(\]] ?-?({_NUMBER}|inf) ?[,;] ?[-+]?(\d|inf)"
)


def are_bands(cells: Collection[str]) -> bool:
    """Return whether a column's distinct cells are bands.

    Bands have a range or are open at both ends, and have no plain numbers beside them. The exception is a count that
    ends in a band, such as 0, 1, 2 and ``3+``.
    """
    cells = [cell for cell in cells if len(cell) <= _MAX_LENGTH]
    ranges = {cell for cell in cells if _RANGE.match(cell) and not looks_numeric(cell)}  # not 1e-3
    below, above = ({cell for cell in cells if pattern.match(cell)} for pattern in (_BELOW, _ABOVE))
    if not (plain := {cell for cell in cells if looks_numeric(cell)} - ranges - below - above):
        return bool(ranges or (below and above))
    counts = [{str(first + step) for step in range(len(plain))} for first in (0, 1)]
    return len(plain) <= _MAX_COUNTS and plain in counts and bool(ranges or (above and not below))
