"""The methods that a query can name."""

from __future__ import annotations

from ..method import Method

Analysis = Method
