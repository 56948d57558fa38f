"""The secret of a site that splits its records under one. Set it through ``client_sdk/data/splits.py``."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_secret: ContextVar[bytes | None] = ContextVar("foedus_split_secret", default=None)
_process_secret = b""


def get_split_secret() -> bytes:
    """Return the site's secret. It is empty unless the site keeps secret splits."""
    secret = _secret.get()
    if secret is None:
        return _process_secret
    return secret


def set_split_secret(secret: bytes) -> None:
    """Set the secret of a process that works for a single site."""
    global _process_secret  # a task's own threads do not inherit a context variable
    _process_secret = secret


@contextmanager
def use_split_secret(secret: bytes) -> Iterator[None]:
    """Set the secret within the block, for a site that may share its process with others."""
    token = _secret.set(secret)
    try:
        yield
    finally:
        _secret.reset(token)
