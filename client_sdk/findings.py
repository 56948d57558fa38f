"""Results of ``foedus site doctor``."""

from __future__ import annotations

from dataclasses import dataclass

from ..errors import FoedusError
from ..planning.requirements import Limit


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check, with a suggested fix if it failed. ``limits`` are listed below ``detail``."""

    name: str
    ok: bool
    detail: str
    hint: str = ""
    limits: tuple[Limit, ...] = ()


def fail_check(name: str, error: FoedusError, hint: str = "") -> Finding:
    """Return a failed finding for an error. The error's own hint takes precedence over ``hint``."""
    return Finding(name, False, str(error), error.hint or hint)
