"""Find a unit in a column's captions: its header, its cell in a row of units, or its variable label."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from ....columns.roles import find_time_unit
from ..vocabulary import UNITS
from .conversion import are_convertible, fold_unit, is_known

_MAX_LENGTH = 300
_IN_BRACKETS = re.compile(r"[(\[]([^()\[\]]{1,40})[)\]]")
_CODES = re.compile(r"[dfmtw](/[dfmtw])+")  # as in "Sex (m/f)", which is not metres per degree Fahrenheit
_SEPARATOR = re.compile(r"[\s_,:.-]+")
_LAST_CAPITALISED = re.compile(r"(?<=[a-z])[A-Z][a-z]*$")


def find_stated_unit(captions: Sequence[str]) -> str:
    """Return the first unit in brackets, as in "Weight (lb)", or ""."""
    texts = (text.strip() for caption in captions for text in _IN_BRACKETS.findall(caption[:_MAX_LENGTH]))
    return next(filter(_is_unit, texts), "")


def find_suggested_unit(captions: Sequence[str], target: str) -> str:
    """Return a unit that ends a caption, as in weight_lb or glucose_mg_dl, and measures the same as ``target``.

    Such an ending is not proof: age_at_6_months may be in years.
    """
    endings = (ending for caption in captions for ending in _list_endings(caption[-_MAX_LENGTH:]))
    return next((ending for ending in endings if are_convertible(ending, target)), "")


def _is_unit(text: str) -> bool:
    """Return whether a text is a unit, also one that cannot be converted, such as mEq/L."""
    folded = fold_unit(text)
    if _CODES.fullmatch(folded):
        return False
    _, slash, denominator = folded.rpartition("/")
    is_quotient = bool(slash) and is_known(denominator)
    return is_known(text) or folded in UNITS or folded == "%" or is_quotient


def _list_endings(caption: str) -> Iterator[str]:
    *others, last = _SEPARATOR.split(caption.strip())
    if others:
        yield f"{others[-1]}/{last}"
        yield last
        yield from (f"{last[:cut]}/{last[cut:]}" for cut in range(1, min(len(last), 5)))
    if word := _LAST_CAPITALISED.search(last):
        yield word[0]
    yield from filter(None, [find_time_unit(caption)])
