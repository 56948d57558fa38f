"""A wrapper that keeps secrets out of logs, and one-time tokens that are stored only as hashes."""

from __future__ import annotations

import hashlib
import hmac
import secrets
from typing import NoReturn

TOKEN_BYTES = 32


class Secret:
    """Secret value that must be revealed explicitly. It cannot be printed, pickled or hashed.

    Comparison takes constant time. A secret is truthy unless it is empty.
    """

    __slots__ = ("_value",)

    def __init__(self, value: str | bytes) -> None:
        self._value = value.encode() if isinstance(value, str) else bytes(value)

    def reveal(self) -> str:
        """Return the secret as text."""
        return self._value.decode()

    def reveal_bytes(self) -> bytes:
        """Return the secret as bytes."""
        return self._value

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Secret):
            return NotImplemented
        return hmac.compare_digest(self._value, other._value)

    __hash__ = None  # type: ignore[assignment]

    def __bool__(self) -> bool:
        return bool(self._value)

    def __repr__(self) -> str:
        return "Secret(…)"

    def __format__(self, _spec: str) -> str:
        return repr(self)

    def __reduce_ex__(self, _protocol: object) -> NoReturn:
        raise TypeError(
            "a Secret is never pickled or copied; pass the object itself, or call reveal() to get its value"
        )


def new_token() -> Secret:
    """Generate a random 256-bit token as base64url text."""
    return Secret(secrets.token_urlsafe(TOKEN_BYTES))


def token_hash(secret: Secret) -> str:
    """Return a token's hex SHA-256 for storage. Tokens have full entropy, so a plain hash is enough."""
    return hashlib.sha256(secret.reveal_bytes()).hexdigest()


def matches(secret: Secret, stored_hash: str) -> bool:
    """Return whether ``stored_hash`` is the hash of ``secret``, in constant time."""
    return hmac.compare_digest(token_hash(secret).encode(), stored_hash.encode())
