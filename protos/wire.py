"""The envelopes of the session stream, each of which holds one of ``messages``."""

from __future__ import annotations

from typing import Any, get_args

from ..errors import ProtocolError
from .bounds import MAX_SECURE_BYTES, require_size
from .fields import from_pb, to_pb
from .messages import PublishedRoster, ServerMessage, SiteMessage
from .v1 import session_pb2


def _map_bodies(envelope: Any, union: Any) -> dict[str, Any]:
    """Return the class of the message in each field of an envelope."""
    kinds = {kind.__name__: kind for kind in get_args(union)}
    bodies = envelope.DESCRIPTOR.oneofs_by_name["body"].fields
    return {body.name: kinds[body.message_type.name] for body in bodies if body.message_type}


_SITE_KINDS = _map_bodies(session_pb2.SiteMessage, SiteMessage)
_SERVER_KINDS = _map_bodies(session_pb2.ServerMessage, ServerMessage)
_SITE_BODIES = {kind: body for body, kind in _SITE_KINDS.items()}
_SERVER_BODIES = {kind: body for body, kind in _SERVER_KINDS.items()}


def site_message_to_pb(message: SiteMessage) -> session_pb2.SiteMessage:
    """Encode a message from a site."""
    return session_pb2.SiteMessage(**{_SITE_BODIES[type(message)]: to_pb(message)})


def site_message_from_pb(message: session_pb2.SiteMessage) -> SiteMessage:
    """Decode a message from a site. Raise ``ProtocolError`` if it is invalid."""
    if not (body := message.WhichOneof("body")):
        raise ProtocolError("the site sent an empty message")
    decoded: SiteMessage = from_pb(_SITE_KINDS[body], getattr(message, body))
    return decoded


def server_message_to_pb(message: ServerMessage) -> session_pb2.ServerMessage:
    """Encode a message from the server."""
    if isinstance(message, PublishedRoster):
        return session_pb2.ServerMessage(roster=message.signed)
    return session_pb2.ServerMessage(**{_SERVER_BODIES[type(message)]: to_pb(message)})


def server_message_from_pb(message: session_pb2.ServerMessage) -> ServerMessage:
    """Decode a message from the server. Raise ``ProtocolError`` if it is invalid."""
    if not (body := message.WhichOneof("body")):
        raise ProtocolError("the server sent an empty message")
    if body == "roster":
        return PublishedRoster(require_size(message.roster, MAX_SECURE_BYTES, "the roster"))
    decoded: ServerMessage = from_pb(_SERVER_KINDS[body], getattr(message, body))
    return decoded
