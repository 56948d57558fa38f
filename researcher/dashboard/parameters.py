"""The query parameters of a view. They only select what is shown, so invalid ones fall back to the default."""

from __future__ import annotations

from dataclasses import dataclass

from starlette.datastructures import QueryParams

MAX_LENGTH = 256
MAX_DIGITS = 15


@dataclass(frozen=True, slots=True)
class Parameters:
    """Bounded access to a query string."""

    query: QueryParams

    def get_text(self, name: str) -> str:
        """Return a parameter, or ""."""
        return self.query.get(name, "")[:MAX_LENGTH]

    def get_number(self, name: str) -> int:
        """Return a non-negative integer, or 0."""
        text = self.get_text(name)
        return int(text) if text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS else 0

    def get_all(self, name: str) -> list[str] | None:
        """Return the values of a repeated parameter, or None if it is not given."""
        return self.query.getlist(name) if name in self.query else None
