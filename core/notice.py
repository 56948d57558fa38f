"""Statements and warnings about a plan or a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal


@dataclass(frozen=True, slots=True)
class Notice:
    """A statement or warning about a run, shown once per ``code``.

    A warning means that the user should act, and says how. Everything else has the level "info".

    A recorded notice keeps the text of its first occurrence, in ``round`` (0 if outside any round). ``num_rounds``
    counts the rounds in which it occurred.
    """

    code: str
    text: str
    level: Literal["info", "warning"] = "warning"
    round: int = 0
    num_rounds: int = 0
