"""Carry the unchanged mutual TLS inside a WebSocket, so that it passes a proxy that ends TLS."""

from typing import TYPE_CHECKING

from ...core.extensions import export_lazily

if TYPE_CHECKING:
    from .client import find_failure, open_local_end
    from .relay import open_relay
    from .route import describe_route, find_failed_hop
else:
    __getattr__ = export_lazily(__name__)
