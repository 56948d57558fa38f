"""gRPC interceptor that authorises, paces and times each call, and converts errors to statuses.

It is also the output barrier: no reply, stream message or status leaves before all earlier commits are durable.
"""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
from google.protobuf.message import DecodeError

from ...core.logs import log_event
from ...errors import (
    AccessDenied,
    Corrupt,
    DatabaseUnavailable,
    FoedusError,
    ProtocolError,
    RateLimited,
    ServerUnreachable,
    StorageUnavailable,
)
from ...protos.status import TIME_KEY, to_status
from ..monitoring.metrics import Metrics
from ..storage.audit_log import acting_as
from .access import AccessControl, Caller, Context, caller

log = logging.getLogger(__name__)

Handler = Any  # grpc.RpcMethodHandler: the library gives its attributes no types

_STORAGE_PROBLEMS: dict[type[FoedusError], str] = {
    Corrupt: "a file that the server has stored is damaged or missing",
    StorageUnavailable: "the server's object store is unavailable",
}


class AccessInterceptor(grpc.aio.ServerInterceptor):  # type: ignore[type-arg]  # takes none at run time
    """Interceptor that denies every method unless ``AccessControl`` allows it."""

    def __init__(self, access: AccessControl, metrics: Metrics, flush: Callable[[], Awaitable[None]]) -> None:
        self._access = access
        self._metrics = metrics
        self._flush = flush

    async def intercept_service(
        self, continuation: Callable[[Any], Awaitable[Handler]], details: grpc.HandlerCallDetails
    ) -> Handler:
        """Wrap a method's unary or streaming handler."""
        method = details.method
        handler = await continuation(details)
        if handler is None:
            return grpc.unary_unary_rpc_method_handler(self._deny_unknown(method))
        # Deserialise inside the wrapper, so that bytes from unauthorised callers are never parsed.
        parse = partial(self._parse, method, handler.request_deserializer)
        if handler.response_streaming:
            inner = handler.stream_stream or handler.unary_stream

            async def streaming(request: Any, context: Context) -> AsyncIterator[Any]:
                async with self._guard_call(method, context) as who:
                    parsed = parse(who, request, context)
                    replies = inner(parsed, context)
                    if inspect.isawaitable(replies):  # it writes its replies to the context, as Health.Watch does
                        await replies
                        return
                    async with aclosing(replies):
                        async for reply in replies:
                            await self._flush()
                            await self._access.wait_turn(who)
                            self._access.authorise_operator(method, who, parsed)
                            yield reply

            make = (
                grpc.stream_stream_rpc_method_handler
                if handler.request_streaming
                else grpc.unary_stream_rpc_method_handler
            )
            return make(streaming, None, handler.response_serializer)
        inner = handler.stream_unary or handler.unary_unary

        async def unary(request: Any, context: Context) -> Any:
            async with self._guard_call(method, context) as who:
                return await inner(parse(who, request, context), context)

        make = (
            grpc.stream_unary_rpc_method_handler if handler.request_streaming else grpc.unary_unary_rpc_method_handler
        )
        return make(unary, None, handler.response_serializer)

    def _deny_unknown(self, method: str) -> Callable[[Any, Any], Awaitable[Any]]:
        async def refuse(_request: Any, context: Context) -> Any:
            async with self._guard_call(method, context):
                raise AccessDenied(f"there is no method {method[:120]}")

        return refuse

    @asynccontextmanager
    async def _guard_call(self, method: str, context: Context) -> AsyncIterator[Caller]:
        access, started, who = self._access, time.monotonic(), None
        try:
            who = access.identify(context)
            try:
                with access.open_call(who):
                    await access.throttle(who)
                    await access.wait_turn(who)
                    try:
                        access.authorise(method, who)
                        caller.set(who)
                        context.set_trailing_metadata(((TIME_KEY, f"{access.now():.3f}"),))
                        is_operator = who.identity.role == "operator"
                        with (
                            access.require_attestation(method, who),
                            acting_as(f"operator:{who.name}") if is_operator else nullcontext(),
                        ):
                            yield who
                    except FoedusError:
                        await self._flush()
                        raise
                    await self._flush()
            except RateLimited:
                await access.delay_refusal(who)
                raise
        except DatabaseUnavailable:  # the caller retries, as after a crash
            await context.abort(*to_status(ServerUnreachable("the server has lost its database and is restarting")))
        except FoedusError as error:
            status, message, metadata = to_status(_redact(error, who))
            if status is grpc.StatusCode.INTERNAL:
                log_event(log, "call_failed", logging.ERROR, error, method=method)
            await context.abort(status, message, metadata)
        except (grpc.aio.AbortError, GeneratorExit):
            raise
        except Exception as error:  # noqa: BLE001  (no input may crash the server or expose its internals)
            log_event(log, "call_broke", logging.ERROR, error, method=method)
            await context.abort(grpc.StatusCode.INTERNAL, "an internal error; the server's log has the details")
        finally:
            self._metrics.record_rpc(method, time.monotonic() - started)

    def _parse(
        self, method: str, deserialize: Callable[[bytes], Any], who: Caller, request: Any, context: Context
    ) -> Any:
        """Deserialise and authorise a request, or each message of a stream. Malformed bytes raise ProtocolError."""

        def message(data: bytes) -> Any:
            try:
                parsed = deserialize(data)
            except DecodeError:
                raise ProtocolError(
                    f"the request of {len(data)} bytes is not a valid message for this method"
                ) from None
            self._access.authorise_operator(method, who, parsed)
            return parsed

        async def read() -> Any:
            if (data := await context.read()) is grpc.aio.EOF:  # type: ignore[attr-defined]
                self._access.authorise_operator(method, who)  # a long upload may have ended on other connections
                raise StopAsyncIteration
            await self._access.wait_turn(who)
            return message(data)

        return message(request) if isinstance(request, bytes) else _Reader(read)


def _redact(error: FoedusError, who: Caller | None) -> FoedusError:
    """Return the error as a caller may see it. Only operators learn the server's paths, bucket and keys."""
    if (problem := _STORAGE_PROBLEMS.get(type(error))) is None or (who and who.identity.role == "operator"):
        return error
    return type(error)(problem, hint="tell the server administrator; the server's log has the details")


@dataclass(frozen=True, slots=True)
class _Reader:
    """An asynchronous iterator. Unlike a generator, it needs no task to finalise it when a handler stops reading."""

    read: Callable[[], Awaitable[Any]]

    def __aiter__(self) -> _Reader:
        return self

    def __anext__(self) -> Awaitable[Any]:
        return self.read()
