"""Convert dates to ISO 8601 text."""

from __future__ import annotations

import re
from collections.abc import Collection
from contextlib import suppress
from datetime import UTC, datetime, time, timedelta

from .cells import Cells
from .grid import Strings, flag
from .strings import find_among, find_filled, find_matches, rewrite

UNKNOWN_DATE = "unknown"  # in place of a date on which something did happen
SERIAL_FORMAT = "excel"  # days since the epoch of Excel's usual date system
_SERIAL_EPOCH = datetime(1899, 12, 30)
_TIME = r"(?:[ T,]+(\d{1,2}:\d\d(?::\d\d(?:\.\d+)?)?) ?([AaPp][Mm])?(Z|[+-]\d\d:?\d\d)?)?"
_DATE = re.compile(rf"(\d{{4}}|\d\d?)([-/.]) ?(\d\d?)\2 ?(\d{{4}}|\d\d?){_TIME}")
_NAMED_DATE = re.compile(r"[A-Za-z]{3}.*\d{4}$")
_MAX_NAMED_LENGTH = 40  # also bounds the search for _NAMED_DATE, which takes quadratic time
_NAMED_MONTH = ("%d %b %Y", "%d-%b-%Y", "%d %B %Y", "%b %d, %Y", "%B %d, %Y", "%d%b%Y")


def looks_like_date(cell: str) -> bool:
    """Return whether a cell is written like a date. Codes such as 1.2.3 are not."""
    if match := _DATE.fullmatch(cell):
        return len(match[1]) == 4 or len(match[4]) == 4 or (len(match[4]) == 2 and match[2] == "/")
    return len(cell) <= _MAX_NAMED_LENGTH and bool(_NAMED_DATE.search(cell) and _parse_named(cell))


def format_date(moment: datetime) -> str:
    """Return a date as ISO 8601 text, with the time unless that is midnight."""
    return moment.date().isoformat() if moment.time() == time() and not moment.tzinfo else moment.isoformat(" ")


def convert_dates(cells: Cells, date_format: str | None, kept: Collection[str] = ()) -> Strings:
    """Return each distinct cell as ISO 8601 text, or "" if it is missing. A ``kept`` word is an unknown date.

    Raises:
        ConfigError: a cell is not a date, or its century or the order of day and month is not evident.
    """
    present, text = ~(cells.missing_D | cells.unknown_D), cells.text_D
    day_first = True
    unordered = present & find_matches(text, r"^\d\d?[-/] ?\d\d?[-/]")  # with full stops, the day comes first
    if date_format is None and unordered.any():
        day_first = bool((unordered & find_matches(text, r"^(1[3-9]|[23]\d)")).any())
        if day_first == (unordered & find_matches(text, r"^\d+[-/] ?(1[3-9]|[23]\d)")).any():
            mark = "/" if "/" in cells.locate(unordered)[1] else "-"
            formats = (flag("date-format", mark.join(order)) for order in (("%d", "%m", "%Y"), ("%m", "%d", "%Y")))
            raise cells.refuse(unordered, "has dates whose day and month are ambiguous", f"add {' or '.join(formats)}")
    dates = rewrite(text, present, lambda cell: _convert(cell, date_format, day_first))
    dates = rewrite(dates, present & ~find_filled(dates) & find_among(text, kept), lambda _: UNKNOWN_DATE)
    if (wrong := present & ~find_filled(dates)).any():
        raise cells.refuse(
            wrong,
            "has a value that is not a date with a four-digit year",
            f"add {flag('missing', f'{cells.name}:{cells.locate(wrong)[1]}')} to leave it out, a format such as "
            f"{flag('date-format', '%d/%m/%y')} or {flag('date-format', SERIAL_FORMAT)}, "
            f"or {flag('type', f'{cells.name}:text')}",
        )
    if date_format and re.search("%[yx]", date_format):  # strptime reads the years 00 to 68 as 2000 to 2068
        late = find_matches(dates, f"^({'|'.join(map(str, range(datetime.now(UTC).year + 2, 2069)))})-")
        if (late := late & ~find_filled(rewrite(text, late, lambda cell: _convert(cell, None, day_first)))).any():
            raise cells.refuse(
                late,
                "has two-digit years whose century is ambiguous",
                "it may be a birth in the last century or a date in the future; export the years with four digits",
            )
    return dates


def _convert(cell: str, date_format: str | None, day_first: bool) -> str:
    with suppress(ValueError, OverflowError, re.error):
        if date_format == SERIAL_FORMAT:
            return format_date(_SERIAL_EPOCH + timedelta(seconds=round(float(cell.replace(",", ".")) * 86_400)))
        if date_format is not None:
            return format_date(datetime.strptime(cell, date_format))
    if not (match := _DATE.fullmatch(cell)):
        return _parse_named(cell)
    first, mark, second, third, clock, half, zone = match.groups()
    if len(first) == 4:
        year, month, day = first, second, third
    elif date_format is not None:  # one format serves all columns, of which only some have a time
        try:
            year, month, day = str(datetime.strptime(cell[: match.end(4)], date_format).date()).split("-")
        except (ValueError, re.error):
            return ""
    elif len(third) == 4:
        year, month, day = (third, second, first) if day_first or mark == "." else (third, first, second)
    else:
        return ""
    hour, _, rest = (clock or "0:00").partition(":")
    hours = int(hour) % 12 + 12 * (half.lower() == "pm") if half else int(hour)
    try:
        return format_date(datetime.fromisoformat(f"{year}-{month:0>2}-{day:0>2} {hours:02}:{rest}{zone or ''}"))
    except ValueError:
        return ""


def _parse_named(cell: str) -> str:
    for date_format in _NAMED_MONTH:
        with suppress(ValueError):
            return format_date(datetime.strptime(cell, date_format))
    return ""
