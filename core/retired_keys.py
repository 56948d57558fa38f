"""The filter that keeps TOML files with retired keys readable.

A ``Settings`` class lists its own in ``retired_keys``. ``configuration.validate`` ignores them with one warning for the
file, and refuses a value that cannot be ignored without changing a result or weakening a policy.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Any

from pydantic import ValidationInfo

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Retired:
    """A key that no longer exists.

    Attributes:
        can_ignore: Whether a value may be ignored. By default, all may.
        fix: What to do about another value.
    """

    can_ignore: Callable[[Any], bool] = lambda _: True
    fix: str = "remove it"

    @classmethod
    def constant(cls, constant: object) -> Retired:
        """Return a key that may be ignored only if it states what is now the constant."""
        return cls(lambda value: value == constant, f"remove it to use {constant}")


@dataclass(slots=True)
class UserInput:
    """The validation context of a user's file. Stored settings are read without it."""

    ignored: set[str] = field(default_factory=set)


def drop_retired_keys(retired: Mapping[str, Retired], values: Mapping[str, Any], context: UserInput) -> dict[str, Any]:
    """Return a table without its retired keys; raise ValueError if one cannot be ignored."""
    for key in sorted(retired.keys() & values.keys()):
        if not retired[key].can_ignore(values[key]):
            raise ValueError(f"{key} = {values[key]!r:.80} is no longer supported: {retired[key].fix}")
        context.ignored.add(key)
    return {key: value for key, value in values.items() if key not in retired}


def note_ignored(info: ValidationInfo, what: str) -> None:
    """Add something that a validator has dropped, such as a retired value in a list, to the file's warning."""
    if isinstance(info.context, UserInput):
        info.context.ignored.add(what)


@lru_cache(maxsize=256)
def warn_once(source: str, ignored: frozenset[str]) -> None:
    """Name what was ignored in a file. A site reads its files for every job, so this is logged once per process."""
    log.warning(
        "%s: these settings no longer exist and are ignored, so remove them: %s", source, ", ".join(sorted(ignored))
    )
