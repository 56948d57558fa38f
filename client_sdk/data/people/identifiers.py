"""Group examples by person ID. No error or log message quotes an ID.

Taking one person for two would void their guarantee, whereas taking two for one only loses accuracy. IDs are therefore
equal whenever they could be spellings of one value. Shape suffixes: N examples.
"""

from __future__ import annotations

import hashlib
import numbers
import re
from collections.abc import Hashable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import numpy.typing as npt

from ....columns.cells import normalise
from ....errors import ConfigError

Indices = npt.NDArray[np.int64]

UNREADABLE = object()  # in place of the ID of an example that cannot be loaded

_MISSING = frozenset({"", "nan", "nat", "none", "null", "na", "n/a", "#n/a", "<na>"})
_INTEGER = re.compile(r"\+?0*(\d+)(?:[.,]0{1,2})?")
_ROUNDED = re.compile(r"\d[.,]\d+e\+\d+")
_EXACT_BITS = {"bfloat16": 8, "float16": 11, "float32": 24}  # larger integers are rounded; float64 has 53 bits


@dataclass(frozen=True, slots=True, eq=False)
class People:
    """The people of a dataset, numbered in order of appearance.

    Attributes:
        ids: Each person's normalised ID.
        examples: The indices of each person's examples, in ascending order.
        person_N: The number of each example's person, or -1 if the example cannot be loaded.
    """

    ids: Sequence[Hashable] = field(repr=False)
    examples: Sequence[Indices] = field(repr=False)
    person_N: Indices = field(repr=False)

    def __len__(self) -> int:
        return len(self.ids)

    def has_id(self, index: int, value: Any) -> bool:
        """Return whether the example at ``index`` was grouped under this ID, which may be ``UNREADABLE``."""
        if (number := self.person_N[index]) < 0 or value is UNREADABLE:
            return bool(number < 0) and value is UNREADABLE
        with suppress(_InvalidIdError):
            return bool(_normalise(value) == self.ids[number])
        return False


def group_by_person(ids: Iterable[Any]) -> People:
    """Group examples, given the person ID of each.

    Raises:
        ConfigError: an ID is missing, rounded or of a type that cannot be compared.
    """
    numbers_by_id: dict[Hashable, int] = {}
    owners = []
    for index, value in enumerate(ids):
        try:
            number = -1 if value is UNREADABLE else numbers_by_id.setdefault(_normalise(value), len(numbers_by_id))
        except _InvalidIdError as error:
            problem, fix = error.args
            raise ConfigError(f"an example's person ID {problem}", hint=f"see index {index}: {fix}") from None
        owners.append(number)
    person_N = np.array(owners, np.int64)
    return People(list(numbers_by_id), list_members(person_N, len(numbers_by_id)), person_N)


def list_members(person_N: Indices, num_people: int) -> list[Indices]:
    """Return the indices of each person's examples."""
    order = np.argsort(person_N, kind="stable")
    return np.split(order, np.searchsorted(person_N[order], np.arange(num_people)))[1:]


def spell_id(cell: Any) -> str:
    """Return a text that is equal for the usual spellings of one ID, or "" for a missing one. It never raises."""
    text = str(cell.tolist() if hasattr(cell, "tolist") else cell).strip().casefold()
    if text in _MISSING:
        return ""
    return match[1] if (match := _INTEGER.fullmatch(text)) else text


def hash_ids(ids: Sequence[Hashable]) -> npt.NDArray[np.uint64]:
    """Return a 64-bit hash of each normalised ID."""
    return np.frombuffer(b"".join([hashlib.sha256(repr(one).encode()).digest()[:8] for one in ids]), "<u8")


class _InvalidIdError(Exception):
    """Its arguments are the problem and the fix."""


def _normalise(value: Any) -> Hashable:
    """Return equal keys for 7, 7.0, "007", b"7" and tensor([7]), and for text that differs in case or spacing."""
    bits = _EXACT_BITS.get(str(getattr(value, "dtype", "")).removeprefix("torch."), 53)
    value = value.tolist() if hasattr(value, "tolist") else value
    if isinstance(value, tuple | list) and value:
        return _normalise(value[0]) if len(value) == 1 else tuple(map(_normalise, value))
    text = "" if isinstance(value, tuple | list) else normalise(value).casefold()
    if text in _MISSING:
        raise _InvalidIdError("is missing", "give every example the ID of its person, or leave the example out")
    has_text = any("__str__" in vars(kind) for kind in type(value).__mro__[:-1])  # a repr may be an address
    if not has_text and not isinstance(value, numbers.Number):
        raise _InvalidIdError(f"is a {type(value).__name__}", "use text, an integer or a tuple of them")
    if abs(value) >= 2**bits if isinstance(value, float) else _ROUNDED.fullmatch(text):
        raise _InvalidIdError("may have been rounded", "store the IDs as integers or text")
    return match[1] if (match := _INTEGER.fullmatch(text)) else text
