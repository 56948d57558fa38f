"""Server lifecycle: start-up, serving and graceful shutdown (draining)."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from typing import Any

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health  # type: ignore[attr-defined]

from .. import __version__
from ..aggregators.compute.kernel_compiled import best_kernel
from ..core import extensions
from ..core.clock import Clock
from ..core.inputs import read_pem
from ..core.logs import log_event
from ..core.memory import share_one_heap, tune_collector
from ..privacy.committee.mpc.compiled import describe_missing_kernels
from ..protos.address import split_address
from ..protos.channel import SERVER_OPTIONS
from ..protos.chunks import decode_split_message
from ..protos.v1 import (
    enrolment_pb2_grpc,
    operations_pb2_grpc,
    session_pb2_grpc,
    split_pb2,
)
from .assembly import build_federation
from .config import ServerConfig, ServerHome
from .coordinators.gossip.relay import Relay
from .federation import Federation
from .hosting.backup.rollback import RollbackGuard
from .hosting.binding import open_bound_store
from .hosting.rotation import Credentials
from .hosting.standby.election import become_active
from .hosting.standby.guard import TermGuard
from .hosting.standby.preflight import describe_busy_port
from .monitoring.open_files import raise_open_file_limit, warn_if_too_few_files
from .monitoring.service import abort_start_on, run_as_service
from .monitoring.status import Status, serve_status
from .rounds.suspension import suspend_distrusted
from .rounds.uploads import UploadReceiver
from .run_files import fetch_for_start
from .runs import RunManager
from .services.access import AccessControl
from .services.authority import Authority
from .services.committee import CommitteeService
from .services.enrolment import EnrolmentService
from .services.gauges import metrics_page
from .services.interceptor import AccessInterceptor
from .services.operations import OperationsService
from .services.relay import RelayService
from .services.session import SessionService
from .services.site_messages import SessionHandler
from .services.transfer import TransferService
from .services.views import bind_verdicts
from .storage.database import Store
from .storage.filesystem import warn_if_networked
from .storage.objects.client import ObjectClient
from .storage.objects.lifecycle import open_files

log = logging.getLogger(__name__)


@dataclass(slots=True)
class Server:
    """A running server, bound to ``port`` for gRPC and to ``web_port`` for health checks and metrics."""

    federation: Federation
    runs: RunManager
    port: int
    web_port: int
    draining: asyncio.Event

    def drain(self) -> None:
        """Request a drain. It takes place when the ``open_server`` block exits."""
        self.draining.set()


@asynccontextmanager
async def open_server(home: ServerHome, config: ServerConfig, clock: Clock) -> AsyncIterator[Server]:
    """Serve until the block exits, then drain. Unfinished runs resume at the next start.

    Unlike ``serve``, this takes no lease: it neither waits for another server nor yields to a standby.

    Raises:
        ConfigError: An address cannot be bound, or the database is missing or does not match the home.
        StoreError: The state cannot be opened, or another server holds its lock.
        DatabaseUnavailable: A commit could not be made durable, which also requests a drain.
    """
    async with _open_home(home, config) as status:
        with closing(open_bound_store(home, config)) as store:
            async with _open_term(home, config, clock, store, status, asyncio.Event()) as server:
                yield server


async def serve(home: ServerHome, config: ServerConfig, clock: Clock) -> None:
    """Run as a service: SIGTERM or SIGINT drains, a second one exits at once.

    With PostgreSQL, the server first waits as a standby until it has the lease. If it loses the lease or the database,
    the process replaces itself with its original command line. The database and storage credentials follow edits of
    ``server.toml``.
    """
    share_one_heap()
    tune_collector()
    raise_open_file_limit()
    credentials = Credentials(home, config)
    async with run_as_service() as service, _open_home(home, config) as status, AsyncExitStack() as stack:
        stack.enter_context(credentials.watch())
        if config.database is None:
            with closing(open_bound_store(home, config)) as own:
                async with _open_term(home, config, clock, own, status, service.draining, credentials.client) as server:
                    await service.serve(f"serving {config.federation} on port {server.port}")
            return
        guard = TermGuard(lambda: service.is_stopping)
        async with (
            become_active(credentials, service, guard) as store,
            _open_term(home, config, clock, store, status, service.draining, credentials.client, guard) as server,
        ):
            guard.start_ticking(store)
            await service.serve(f"serving {config.federation} on port {server.port}")


@asynccontextmanager
async def _open_home(home: ServerHome, config: ServerConfig) -> AsyncIterator[Status]:
    lock_fd = home.lock()
    try:
        if config.database is None:
            warn_if_networked(home.database)
        async with serve_status(config.web) as status:
            yield status
    finally:
        os.close(lock_fd)


@asynccontextmanager
async def _open_term(
    home: ServerHome,
    config: ServerConfig,
    clock: Clock,
    store: Store,
    status: Status,
    draining: asyncio.Event,
    client: ObjectClient | None = None,
    guard: TermGuard | None = None,
) -> AsyncIterator[Server]:
    """Recover the stored state and serve it. ``guard`` enforces the lease, if there is one."""

    async def flush_under_lease() -> None:
        await store.flush()
        if guard is not None:
            guard.check()

    on_failure = guard.restart if guard else lambda _error: draining.set()
    async with store.group_commit(on_failure), AsyncExitStack() as stack:
        async with abort_start_on(draining):  # these wait for the object store
            files = await stack.enter_async_context(open_files(home, config, store, clock, client))
            fed = build_federation(home, config, clock, store, files)
            await fetch_for_start(fed)
        await store.flush()  # runs the deletions that recovery has deferred
        async with _serving(home, fed, status, draining, flush_under_lease if guard else store.flush) as server:
            yield server


@asynccontextmanager
async def _serving(
    home: ServerHome, fed: Federation, status: Status, draining: asyncio.Event, flush: Callable[[], Awaitable[None]]
) -> AsyncIterator[Server]:
    config, clock = fed.config, fed.clock
    authority = Authority(home, config, clock, fed.registry, fed.metrics)
    access = AccessControl(
        fed.registry, fed.runs, config.federation, authority.certificate_pem, config.limits, attestation=fed.attestation
    )
    fed.prefers_best = bind_verdicts(fed)
    runs, intake, relay = RunManager(fed), UploadReceiver(fed), Relay(fed)
    operations = OperationsService(fed, runs, authority, draining.set)
    interceptor = AccessInterceptor(access, fed.metrics, flush)
    grpc_server = grpc.aio.server(interceptors=[interceptor], options=[*SERVER_OPTIONS, *access.list_grpc_options()])
    enrolment_pb2_grpc.add_EnrolmentServicer_to_server(EnrolmentService(fed, authority), grpc_server)
    handler = SessionHandler(fed, relay, RollbackGuard(fed, runs, read_pem(home.authority_key, "PRIVATE KEY")))
    session_pb2_grpc.add_SessionServicer_to_server(SessionService(handler, access, intake), grpc_server)
    TransferService(fed, intake, relay, access).add_to(grpc_server)
    RelayService(fed, relay).add_to(grpc_server)
    CommitteeService(fed, access).add_to(grpc_server)
    _add_split_service(grpc_server, fed, access)
    operations_pb2_grpc.add_OperationsServicer_to_server(operations, grpc_server)
    # A new HealthServicer reports SERVING, but the server is not ready until recovery has succeeded.
    healthy = health.HealthServicer()
    await healthy.set("", health_pb2.HealthCheckResponse.NOT_SERVING)
    health_pb2_grpc.add_HealthServicer_to_server(healthy, grpc_server)
    port = _bind(grpc_server, config.listen, authority)
    tunnel = AsyncExitStack()
    if config.relay_address:
        target = config.listen.rpartition(":")[0].strip("[]"), port
        await tunnel.enter_async_context(
            extensions.tunnel.open_relay(
                config.relay_address, *target, config.trusted_ingress, access.tunnelled_origins
            )
        )
    fed.metrics.active.set(1)
    standby_page, status.metrics = status.metrics, partial(metrics_page, fed, asyncio.get_running_loop())
    await grpc_server.start()
    server = Server(fed, runs, port, status.port, draining)
    warn_if_too_few_files(len(fed.registry.active_sites()), is_tunnelled=bool(config.relay_address))
    suspend_distrusted(fed)
    runs.recover()
    if fed.queries.recent(1):
        fed.open_query_runner().recover()
    await healthy.set("", health_pb2.HealthCheckResponse.SERVING)
    status.ready = True
    if missing := describe_missing_kernels():
        log.warning(missing)
    log_event(log, "server_started", port=port, web_port=status.port, version=__version__, kernel=best_kernel().name)
    try:
        yield server
    finally:
        status.ready = False
        operations.draining = True
        await healthy.enter_graceful_shutdown()
        await runs.drain()
        if fed.query_runner is not None:
            await fed.query_runner.drain()
        fed.sessions.end_all("the server is draining")
        fed.feed.close()
        await grpc_server.stop(config.drain_seconds)
        await tunnel.aclose()
        fed.activity.close()
        status.metrics = standby_page
        log_event(log, "server_stopped")


def _add_split_service(server: grpc.aio.Server, fed: Federation, access: AccessControl) -> None:
    async def link(requests: AsyncIterator[Any], _context: object) -> AsyncIterator[bytes]:
        async with aclosing(extensions.split_learning.SplitService(fed, access).link(requests)) as frames:
            async for frame in frames:
                yield frame

    service = split_pb2.DESCRIPTOR.services_by_name["SplitLearning"].full_name
    handlers = {"Link": grpc.stream_stream_rpc_method_handler(link, decode_split_message, bytes)}
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))


def _bind(server: grpc.aio.Server, listen: str, authority: Authority) -> int:
    if not listen.endswith(":0"):
        split_address(listen)
    try:
        port = server.add_secure_port(listen, authority.server_credentials())
    except RuntimeError:
        port = 0
    if not port:
        raise describe_busy_port(listen)
    return int(port)
