"""Verified reads of byte ranges from an object store, by a worker that has only presigned URLs."""

from __future__ import annotations

import hashlib
import ssl
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import cache
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from urllib.parse import urlsplit

NUM_CONNECTIONS = 8
TIMEOUT_SECONDS = 20.0

_connections = threading.local()


@dataclass(frozen=True, slots=True)
class ObjectLink:
    """Temporary read access to one object.

    Attributes:
        name: The object's name in messages.
        url: A presigned URL. Anyone who has it can read the object, so it is never logged.
        ca_pem: Root certificates to trust in addition to the system's.
    """

    name: str
    url: str = field(repr=False)
    ca_pem: bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class ObjectRange:
    """A byte range of an object, and its SHA-256."""

    link: ObjectLink
    offset: int
    num_bytes: int
    sha256: bytes


@dataclass(frozen=True, slots=True)
class ReadFailure:
    """The reason why a range could not be read. It is returned, not raised, so that Ray logs no traceback."""

    reason: str


def read_ranges(ranges: Sequence[ObjectRange]) -> list[bytes] | ReadFailure:
    """Return the content of each range, verified."""
    contents, results = [], [_get_pool().submit(_read, each) for each in ranges]
    for result in results:
        if isinstance(content := result.result(), ReadFailure):
            for other in results:
                other.cancel()
            return content
        contents.append(content)
    return contents


def _read(wanted: ObjectRange) -> bytes | ReadFailure:
    link, url = wanted.link, urlsplit(wanted.link.url)
    headers = {"Range": f"bytes={wanted.offset}-{wanted.offset + wanted.num_bytes - 1}"}
    origin, kept = (url.scheme, url.netloc, link.ca_pem), vars(_connections).setdefault("by_origin", {})
    while True:
        connection = (reused := kept.pop(origin, None)) or _connect(*origin)
        try:
            connection.request("GET", f"{url.path}?{url.query}", headers=headers)
            reply = connection.getresponse()
            content = reply.read(wanted.num_bytes)
        except (OSError, HTTPException) as error:
            connection.close()
            if reused is None or isinstance(error, TimeoutError):  # otherwise the store closed an idle connection
                return ReadFailure(f"reading {link.name} failed: {type(error).__name__}")
        else:
            break
    is_served = reply.status in (HTTPStatus.OK, HTTPStatus.PARTIAL_CONTENT)
    is_intact = is_served and hashlib.sha256(content).digest() == wanted.sha256
    if is_intact and reply.isclosed():
        kept[origin] = connection
    else:
        connection.close()
    if not is_served:
        return ReadFailure(f"reading {link.name} failed: HTTP {reply.status}")
    return content if is_intact else ReadFailure(f"the object {link.name} is damaged after byte {wanted.offset}")


def _connect(scheme: str, host: str, ca_pem: bytes | None) -> HTTPConnection:
    if scheme == "http":
        return HTTPConnection(host, timeout=TIMEOUT_SECONDS)
    return HTTPSConnection(host, timeout=TIMEOUT_SECONDS, context=_create_context(ca_pem))


@cache
def _create_context(ca_pem: bytes | None) -> ssl.SSLContext:
    context = ssl.create_default_context()
    if ca_pem is not None:
        context.load_verify_locations(cadata=ca_pem.decode("ascii", "ignore"))
    return context


@cache
def _get_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(NUM_CONNECTIONS, "ranges")
