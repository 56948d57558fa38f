"""Decorators for the methods of the Operations service that return the client's results, which travel as JSON.

The format may change with the minor version, so they refuse a client of another one before the method runs.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import wraps
from typing import Any

from pydantic_core import to_json

from ... import __version__
from ...protos.v1.operations_pb2 import JsonResult
from ...protos.versions import VERSION_KEY, require_compatible
from .access import Context

PART_BYTES = 1 << 20


def send_result(method: Callable[..., Awaitable[object]]) -> Callable[..., Awaitable[JsonResult]]:
    """Send a method's result in one message."""

    @wraps(method)
    async def send(service: object, request: Any, context: Context) -> JsonResult:
        _require_version(context)
        return JsonResult(json=to_json(await method(service, request, context)), version=__version__)

    return send


def stream_results(method: Callable[..., AsyncGenerator[object, None]]) -> Callable[..., AsyncIterator[JsonResult]]:
    """Send each result that a method yields in as many messages as it needs."""

    @wraps(method)
    async def stream(service: object, request: Any, context: Context) -> AsyncIterator[JsonResult]:
        _require_version(context)
        async with aclosing(method(service, request, context)) as results:
            async for result in results:
                text = to_json(result)
                for end in range(PART_BYTES, len(text) + PART_BYTES, PART_BYTES):
                    yield JsonResult(json=text[end - PART_BYTES : end], continues=end < len(text), version=__version__)

    return stream


def _require_version(context: Context) -> None:
    stated = (str(value) for key, value in context.invocation_metadata() or () if key == VERSION_KEY)
    require_compatible("this client", next(stated, ""), "the server")
