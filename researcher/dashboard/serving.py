"""Serve the operator's dashboard."""

from __future__ import annotations

from contextlib import AbstractAsyncContextManager
from functools import partial

from ...server.api.credentials import OperatorHome
from ...web.serving import serve_app
from .app import make_app


def serve_dashboard(home: OperatorHome, port: int = 0) -> AbstractAsyncContextManager[str]:
    """Serve until the block exits, and yield the link. Raise ConfigError if the port cannot be bound."""
    return serve_app(partial(make_app, home), port)
