"""Audit findings: an attack's measured success compared with its limit."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

Verdict = Literal["holds", "leaks", "attack works", "attack too weak"]


@dataclass(frozen=True, slots=True, kw_only=True)
class AuditFinding:
    """Result of one attack against one defence.

    Attributes:
        protection: The name of the defence.
        measure: The name of the quantity in ``measured`` and ``limit``.
        limit: The value above which the attack counts as successful.
        control: True if the defence is deliberately absent or weak. An attack that fails here proves nothing elsewhere.
    """

    attack: str
    protection: str
    measure: str
    measured: float
    limit: float
    control: bool = False

    @property
    def verdict(self) -> Verdict:
        """The conclusion about the defence or, for a control, about the attack."""
        if self.control:
            return "attack works" if self.measured > self.limit else "attack too weak"
        return "leaks" if self.measured > self.limit else "holds"

    @property
    def expected(self) -> str:
        """The expected range of ``measured``, as text."""
        return f"{'above' if self.control else 'at most'} {self.limit:.3g}"
