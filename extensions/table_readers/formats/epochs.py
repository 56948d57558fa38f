"""Convert the numbers that SPSS, Stata and SAS display as dates and times to text."""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial

import pyarrow as pa

from ..dates import format_date
from ..grid import Strings

_SPSS_EPOCH = datetime(1582, 10, 14)
_EPOCH = datetime(1960, 1, 1)  # of Stata and SAS
# The months that began after a leap second, which Stata's format %tC counts.
_LEAP_MONTHS = sorted(
    [datetime(year, 1, 1) for year in (*range(1973, 1981), 1988, 1990, 1991, 1996, 1999, 2006, 2009, 2017)]
    + [datetime(year, 7, 1) for year in (1972, 1981, 1982, 1983, 1985, 1992, 1993, 1994, 1997, 2012, 2015)]
)
_LEAP_MILLISECONDS = [1000 * ((month - _EPOCH).total_seconds() + index) for index, month in enumerate(_LEAP_MONTHS)]


def _add_days(days: float) -> str:
    return format_date(_EPOCH + timedelta(math.floor(days)))


def _add_seconds(epoch: datetime, seconds: float) -> str:
    return format_date(epoch + timedelta(milliseconds=round(1000 * seconds)))


def _add_months(length: int, periods: float) -> str:
    years, month = divmod(length * math.floor(periods), 12)
    return format_date(datetime(_EPOCH.year + years, month + 1, 1))


def _add_weeks(weeks: float) -> str:
    years, week = divmod(math.floor(weeks), 52)  # in Stata, the last week of a year has eight or nine days
    return format_date(datetime(_EPOCH.year + years, 1, 1) + timedelta(weeks=week))


def _format_duration(seconds: float) -> str:
    minutes, milliseconds = divmod(round(1000 * abs(seconds)), 60_000)
    return f"{'-' * (seconds < 0)}{minutes // 60:02}:{minutes % 60:02}:{milliseconds / 1000:06.3f}".removesuffix(".000")


_WIDTH = r"\d*(\.\d*)?$"
_CONVERSIONS: dict[str, dict[str, Callable[[float], str]]] = {
    "SPSS": {
        rf"([AEJS]?DATE|QYR|MOYR|WKYR|DATETIME|YMDHMS){_WIDTH}": partial(_add_seconds, _SPSS_EPOCH),
        rf"[DM]?TIME{_WIDTH}": _format_duration,
    },
    "Stata": {
        "%-?t?d": _add_days,
        "%-?tc": lambda value: _add_seconds(_EPOCH, value / 1000),
        "%-?tC": lambda value: _add_seconds(_EPOCH, value / 1000 - bisect_right(_LEAP_MILLISECONDS, value)),
        "%-?tw": _add_weeks,
        "%-?tm": partial(_add_months, 1),
        "%-?tq": partial(_add_months, 3),
        "%-?th": partial(_add_months, 6),
    },
    "SAS": {
        r"(?i)(DATE|DAY|(DDMMYY|MMDDYY|YYMMDD|MMYY|YYMM|YYQR?)[BCDNPS]?|YYMON|MONYY|MONNAME|MONTH|QTRR?|YEAR|DOWNAME"
        r"|WEEK(DAT[EX]|DAY|[UVW])|WORDDAT[EX]|JULIAN|JULDAY|(B|E|IS)8601DA|NLDATE[A-Z]*|MINGUO|NENGO"
        rf"|EURDF(DD|DE|DN|DWN|MN|MY|WDX|WKX)){_WIDTH}": _add_days,
        r"(?i)(DATETIME|DATEAMPM|MDYAMPM|DT(DATE|MONYY|WKDATX|YEAR|YYQC)|(B|E|IS)8601(D[NTXZ]|LX)|NLDATM[A-Z]*"
        rf"|EURDFDT){_WIDTH}": partial(_add_seconds, _EPOCH),
        rf"(?i)(TIME|TIMEAMPM|TOD|HHMM|HOUR|MMSS|(B|E|IS)8601(T[MXZ]|LZ)|NLTIM(E|AP)){_WIDTH}": _format_duration,
    },
}


def convert_moments(values: Strings, program: str, display: str, *, as_number: bool) -> Strings | None:
    """Return a column as ISO 8601 dates or as ``HH:MM:SS``, or None if its display format is neither.

    A week, month, quarter or half-year becomes its first day. With ``as_number``, times are left as seconds.
    """
    convert = next((one for pattern, one in _CONVERSIONS[program].items() if re.match(pattern, display)), None)
    if convert is None or not pa.types.is_floating(values.type) or (as_number and convert is _format_duration):
        return None

    def spell(value: float) -> str:
        try:
            return convert(value)
        except (OverflowError, ValueError):
            return f"out of range ({value:g})"

    encoded = values.combine_chunks().dictionary_encode()
    distinct = pa.array(map(spell, encoded.dictionary.to_pylist()), pa.string())
    return pa.chunked_array([distinct.take(encoded.indices)])
