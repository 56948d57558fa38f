"""Convert between units with Pint.

The reader reports units in lower case, in which Pint would take "u/l" for atomic mass units per litre. A dictionary's
unit also comes from the server, and Pint evaluates expressions. So Pint sees only the names that are listed here.
"""

from __future__ import annotations

import re
from contextlib import suppress
from functools import lru_cache
from typing import Any

import numpy as np

from ....columns.cells import normalise
from ....core.extras import explain_imports
from ..grid import Floats

_SPELLINGS = {
    "kilogram": "kg kgs",
    "gram": "g",
    "milligram": "mg",
    "microgram": "μg ug mcg",
    "nanogram": "ng",
    "picogram": "pg",
    "pound": "lb lbs",
    "ounce": "oz",
    "stone": "",
    "kilometer": "km",
    "meter": "m metre",
    "centimeter": "cm",
    "millimeter": "mm",
    "inch": "in inches",
    "foot": "ft feet",
    "liter": "l litre",
    "deciliter": "dl",
    "milliliter": "ml",
    "microliter": "μl ul",
    "mole": "mol",
    "millimole": "mmol",
    "micromole": "μmol umol",
    "nanomole": "nmol",
    "picomole": "pmol",
    "year": "y yr yrs jahre ans años",
    "month": "mo",
    "week": "wk",
    "day": "d",
    "hour": "h hr",
    "minute": "min",
    "second": "s sec",
    "millisecond": "ms",
    # Normalisation turns the ordinal sign, which is often typed for the degree sign, into "o".
    "degC": "°c oc c celsius",
    "degF": "°f of f fahrenheit",
    "kelvin": "",
    "mmHg": "",
    "cmH2O": "",
    "kilopascal": "kpa",
}
_NAMES = {
    spelling: name
    for name, others in _SPELLINGS.items()
    for spelling in (name.lower(), f"{name.lower()}s", *others.split())
}
_SYNONYMS = {"bpm": "/min", "1/min": "/min", "iu/l": "u/l", "€": "eur", "£": "gbp", "percent": "%"}
_MAX_LENGTH = 40
_POWER = re.compile(r"(.+?)\^?([23]?)")


def fold_unit(unit: str) -> str:
    """Return the text by which units are compared."""
    text = normalise(unit).lower().replace(" ", "")
    return _SYNONYMS.get(text, text)


def standardise_unit(unit: str) -> str:
    """Return one text for all spellings of a unit."""
    return _translate(unit) or fold_unit(unit)


def is_known(unit: str) -> bool:
    """Return whether a unit can be converted to others."""
    return _translate(unit) is not None


def are_same(first: str, second: str) -> bool:
    """Return whether two texts name one unit."""
    return fold_unit(first) == fold_unit(second) or (is_known(first) and _translate(first) == _translate(second))


def are_convertible(first: str, second: str) -> bool:
    """Return whether two units measure the same quantity, if need be through a molar mass."""
    return convert_unit(np.ones(1), first, second, molar_mass=1.0) is not None


def convert_unit(values: Floats, source: str, target: str, molar_mass: float | None = None) -> Floats | None:
    """Return the values in the unit ``target``, or None if there is no conversion. ``molar_mass`` is in g/mol."""
    if are_same(source, target):
        return values
    if (fold_unit(source), fold_unit(target)) == ("fraction", "%"):
        return 100 * values
    old, new = _translate(source), _translate(target)
    if old is None or new is None:
        return None
    registry = _load_registry()
    from pint import PintError

    # Ratios need a formula of their own: an HbA1c of 48 mmol/mol is 6.5%.
    with suppress(PintError), np.errstate(over="ignore"):
        quantity = registry.Quantity(values, old)
        if molar_mass and not quantity.is_compatible_with(new):
            mass = registry.Quantity(molar_mass, "gram / mole")
            quantity = quantity / mass if "[mass]" in quantity.dimensionality else quantity * mass
        if not quantity.dimensionless:
            return np.asarray(quantity.to(new).magnitude, np.float64)
    return None


def _translate(unit: str) -> str | None:
    """Return a unit such as "kg/m2" as an expression for Pint, or None if a part of it is unknown."""
    if len(unit) > _MAX_LENGTH:
        return None
    factors = []
    for index, part in enumerate(fold_unit(unit).split("/")):
        match = _POWER.fullmatch(part)
        if match and match[1] in _NAMES:
            factors.append(_NAMES[match[1]] + (f" ** {match[2]}" if match[2] else ""))
        elif index or part:
            return None
        else:
            factors.append("1")
    return " / ".join(factors)


@lru_cache(maxsize=1)
def _load_registry() -> Any:
    with explain_imports():
        from pint import UnitRegistry

    return UnitRegistry()
