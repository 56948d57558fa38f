"""Data dictionaries: the agreed meaning of columns, which tabular plans, their models and queries carry."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Mapping
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from ..core.configuration import Settings
from .cells import to_code

Column = Annotated[str, Field(min_length=1, max_length=200)]

MAX_CATEGORIES = 1000
Combine = Literal["first", "last", "first-row", "min", "max", "mean", "sum"]
Text = Annotated[str, Field(min_length=1, max_length=200)]

_COMBINES = {
    "category": ("first", "last", "first-row"),
    "boolean": ("first", "last", "first-row", "min", "max"),
}


class Variable(Settings):
    """The definition of one column. See docs/extensions/data-dictionary.md.

    Attributes:
        type: "number", "category" or "boolean".
        unit: The unit of a number, such as "kg" or "mmol/L". Sites convert from the unit that their table states.
        molar_mass: The substance's molar mass in g/mol, to convert between units such as mg/dL and mmol/L.
        range: The valid [low, high] of a number, in ``unit`` and including both ends.
        categories: A list of names, or a table with the other spellings of each name. Case and spacing are ignored.
        optional: Whether a table may have no value at all in this column.
        combine: How a person's rows become one value: the "first" or "last" value in the file, the cell in their
            "first-row" even if it is empty, or the "min", "max", "mean" or "sum" of the values. An outcome whose
            rows differ needs another rule than "first". The time and event of a survival analysis need none.
    """

    type: Literal["number", "category", "boolean"]
    unit: Annotated[str, Field(min_length=1, max_length=40)] | None = None
    molar_mass: Annotated[float, Field(ge=1e-3, le=1e9)] | None = None
    range: tuple[float, float] | None = None
    categories: Annotated[dict[Text, tuple[Text, ...]], Field(max_length=MAX_CATEGORIES)] = Field(default_factory=dict)
    optional: bool = False
    combine: Combine = "first"

    @field_validator("categories", mode="before")
    @classmethod
    def _accept_lists_and_codes(cls, given: Any) -> Any:
        if isinstance(given, list | tuple):
            if not all(isinstance(name, str | int | float) for name in given):
                raise ValueError('expected names, such as ["low", "high"], or spellings, such as { male = ["M", 1] }')
            given = dict.fromkeys(given, ())
        if not isinstance(given, Mapping):
            return given
        return {
            _spell(name): [*map(_spell, others if isinstance(others, list | tuple) else [others])]
            for name, others in given.items()
        }

    @model_validator(mode="after")
    def _validate_keys(self) -> Variable:
        if self.type != "number" and (self.unit or self.range or self.molar_mass):
            raise ValueError('unit, molar_mass and range need type = "number"')
        if (self.type == "category") != bool(self.categories):
            raise ValueError('type = "category" needs categories, and no other type takes them')
        if self.molar_mass and not self.unit:
            raise ValueError("molar_mass needs a unit")
        if self.range and not self.range[0] < self.range[1]:
            raise ValueError("expected range = [low, high] with low < high")
        if self.combine not in (allowed := _COMBINES.get(self.type, (self.combine,))):
            raise ValueError(f"a {self.type} cannot be combined by {self.combine!r}: use {', '.join(allowed)}")
        self.index_spellings()
        return self

    def index_spellings(self) -> dict[str, str]:
        """Return the category of each spelling, by the spelling's ``to_code``."""
        index: dict[str, str] = {}
        for name, others in self.categories.items():
            for spelling in (name, *others):
                if (known := index.setdefault(to_code(spelling), name)) != name:
                    raise ValueError(f"{spelling!r} could mean the category {known!r} or {name!r}")
        return index

    def describe(self) -> str:
        """Describe the definition in one line."""
        names = (f"{name} ({', '.join(others)})" if others else name for name, others in self.categories.items())
        parts = (
            f"one of {', '.join(names)}" if self.categories else self.type,
            f" from {self.range[0]:g} to {self.range[1]:g}" if self.range else "",
            f" in {self.unit}" if self.unit else "",
            f" at {self.molar_mass:g} g/mol" if self.molar_mass else "",
            "; optional" if self.optional else "",
            f"; {self.combine} per person" if self.combine != "first" else "",
        )
        return "".join(parts)


Dictionary = dict[Text, Variable]


def hash_dictionary(dictionary: Mapping[str, Variable] | None) -> str | None:
    """Return the SHA-256 of a dictionary in hex, or None if it is absent or empty."""
    if not dictionary:
        return None
    values = {name: variable.model_dump(mode="json", exclude_defaults=True) for name, variable in dictionary.items()}
    return hashlib.sha256(b"foedus/dictionary/" + json.dumps(values, sort_keys=True).encode()).hexdigest()


def _spell(value: object) -> object:
    return str(value) if isinstance(value, int | float) else value
