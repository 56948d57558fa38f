"""Conflicts between the settings of a plan, and the one error that reports all of them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ..errors import ConfigError


@dataclass(frozen=True, slots=True)
class Conflict:
    """A reason why a plan cannot run.

    Attributes:
        rule: A stable identifier of the check, such as "central-dp/robust-rule".
        text: The cause, and the fix unless ``hint`` has it.
    """

    rule: str
    text: str
    hint: str = ""


def raise_conflicts(conflicts: Iterable[Conflict]) -> None:
    """Raise a ``ConfigError`` that lists the conflicts and has their identifiers in ``rules``, if there are any."""
    found = list({conflict.text: conflict for conflict in conflicts}.values())
    if not found:
        return
    if len(found) == 1:
        error = ConfigError(found[0].text, hint=found[0].hint)
    else:
        texts = [f"{conflict.text}: {conflict.hint}" if conflict.hint else conflict.text for conflict in found]
        listed = " ".join(f"({number}) {text.rstrip('.')}." for number, text in enumerate(texts, 1))
        error = ConfigError(f"the plan has {len(found)} conflicts. {listed}")
    error.rules = tuple(conflict.rule for conflict in found)
    raise error
