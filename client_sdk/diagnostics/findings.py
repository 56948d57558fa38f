"""What the doctor of a site finds."""

from __future__ import annotations

from dataclasses import dataclass

from ...errors import FoedusError


@dataclass(frozen=True, slots=True)
class Finding:
    """The answer to one question: what was seen and, unless it is well, what to do."""

    name: str
    ok: bool
    detail: str
    hint: str = ""


def fail_check(name: str, error: FoedusError, mend: str = "") -> Finding:
    """The question could not be answered well; the error's own hint goes before ``mend``."""
    return Finding(name, False, str(error), error.hint or mend)
