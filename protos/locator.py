"""Selection of the active server among the addresses of a server and its standbys.

A standby keeps its gRPC port closed, so the server that answers a call is the active one. A server that moves
announces its next address like that of a standby.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

import grpc

from ..core.files import storage_errors, write
from ..core.inputs import read_text
from ..core.logs import log_event
from ..errors import ConfigError, ConnectionFailed, FoedusError, PeerUntrusted, ServerUnreachable, StoreError
from .address import MAX_ADDRESSES, get_host_and_port, is_tunnelled
from .server_name import select_server_name
from .status import from_rpc_error
from .v1 import enrolment_pb2, enrolment_pb2_grpc

log = logging.getLogger(__name__)

SEARCH_SECONDS: Final = 20.0  # longer than a takeover, and as long as gRPC's connection timeout
HEAD_START_SECONDS: Final = 0.5  # of the preferred address over the others
RETRY_SECONDS: Final = 1.0  # mean interval between a search's calls to one address
WATCH_SECONDS: Final = 2.0  # interval between the calls that look for a takeover
WATCH_CALL_SECONDS: Final = 5.0
CONFIRM_SECONDS: Final = 2.0  # for the current server to show that it has not been replaced
CANCEL_SECONDS: Final = 0.05


def read_addresses(file: Path) -> tuple[str, ...]:
    """Read a home's list of server addresses, which may be absent. Raise ConfigError if it is malformed."""
    addresses = tuple(read_text(file).split()) if file.exists() else ()
    for address in addresses:
        try:
            get_host_and_port(address)
        except ConfigError as error:
            raise ConfigError(f"{file}: {error}", hint="delete the file; the server sends the list again") from None
    return addresses


def write_addresses(file: Path, addresses: Sequence[str]) -> None:
    """Store a home's list of server addresses, or remove it if it is empty. Raise StoreError on failure."""
    if addresses:
        write(file, "".join(f"{address}\n" for address in addresses))
    else:
        with storage_errors(f"removing {file}"):
            file.unlink(missing_ok=True)


@dataclass(slots=True)
class ServerLocator:
    """A client's view of which server is active. With one address, it makes no calls.

    Attributes:
        address: The configured address.
        open_channel: Opens a channel to an address, with the client's current credentials.
        others: The further addresses. After a move, they start with the new address and end with the configured one.
        file: Stores ``others`` when the server reports a change. Without it, ``others`` stays as it is.
        current: The address that answered last, which the next search prefers.
    """

    address: str
    open_channel: Callable[[str], grpc.aio.Channel]
    others: tuple[str, ...] = ()
    file: Path | None = None
    current: str = field(init=False)
    _instance: int = field(init=False, default=0)  # of the server at ``current``; 0 if unknown
    _is_alone: bool = field(init=False, default=False)  # that server has reported no standby

    def __post_init__(self) -> None:
        self.current = self.address
        if self.address in self.others:
            self.current = self.others[0]

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses, starting with the preferred one."""
        return tuple(dict.fromkeys((self.current, self.address, *self.others)))

    @property
    def has_standby(self) -> bool:
        """Whether there is more than one address."""
        return len(self.addresses) > 1

    def learn(self, addresses: Iterable[str], instance: int) -> None:
        """Record what the server at ``current`` reports about itself. Unusable addresses are ignored."""
        self._instance = instance
        if self.file is None:
            return
        announced = tuple(dict.fromkeys(filter(_is_valid, addresses)))
        self._is_alone = len(announced) <= 1
        others = self._list_others(announced)
        if others == self.others:
            return
        self.others = others
        log_event(log, "server_addresses_changed", addresses=", ".join(self.addresses))
        try:
            write_addresses(self.file, others)
        except StoreError as error:  # a read-only home still works with the addresses that it has
            log_event(log, "server_addresses_not_stored", reason=str(error))

    def _list_others(self, announced: tuple[str, ...]) -> tuple[str, ...]:
        """Return the addresses to store. The one that works is kept, even if the server does not announce it."""
        others = tuple(address for address in announced if address != self.address)[:MAX_ADDRESSES]
        if self.current == self.address:
            return others
        if self.address in announced:
            return tuple(dict.fromkeys((*others, self.current)))
        return tuple(dict.fromkeys((self.current, *others, self.address)))

    async def refresh(self, channel: grpc.aio.Channel) -> None:
        """Ask the server on ``channel`` for its addresses. A failure leaves the known ones."""
        if not isinstance(reply := await _locate(channel, WATCH_CALL_SECONDS), FoedusError):
            self.learn(reply.addresses, reply.instance)

    async def connect(self, seconds: float = SEARCH_SECONDS) -> grpc.aio.Channel:
        """Return a channel to the active server, waiting up to ``seconds`` for a takeover. The caller closes it.

        Raises:
            ConnectionFailed: There are several addresses, and no server answered.
        """
        if not self.has_standby:
            return await select_server_name(self.open_channel(self.address), seconds)
        failures: dict[str, FoedusError] = dict.fromkeys(self.addresses, ServerUnreachable(f"silent for {seconds:g} s"))
        found: asyncio.Future[grpc.aio.Channel] = asyncio.get_running_loop().create_future()
        has_failed = asyncio.Event()

        async def search(address: str, head_start: float) -> None:
            with suppress(TimeoutError):
                await asyncio.wait_for(has_failed.wait(), head_start)
            while not found.done():
                channel = await select_server_name(self.open_channel(address))
                try:
                    reply = await _locate(channel, None)
                    if isinstance(reply, ConnectionFailed):
                        failures[address] = reply
                    elif not found.done():  # a refusal also comes from the active server
                        self.current, self._instance = address, 0
                        if not isinstance(reply, FoedusError):
                            self.learn(reply.addresses, reply.instance)
                        found.set_result(channel)
                        return
                finally:
                    if not found.done() or found.result() is not channel:
                        await channel.close(None)
                has_failed.set()
                await asyncio.sleep(RETRY_SECONDS * random.uniform(0.5, 1.5))

        searches = [
            asyncio.create_task(search(address, HEAD_START_SECONDS * (address != self.current))) for address in failures
        ]
        try:
            done, _ = await asyncio.wait(searches, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in searches:
                task.cancel()
            await asyncio.wait(searches)
        if found.done():
            return found.result()
        for task in done:
            task.result()  # the credentials cannot be read
        raise _combine(failures)

    async def wait_for_takeover(self) -> None:
        """Return once another server answers and the current one does not. The other's address becomes ``current``.

        A frozen server keeps its connections open, and keepalive pings take much longer than a takeover to notice.
        """
        aliases: set[str] = set()  # addresses that lead to the current server
        while True:
            await asyncio.sleep(WATCH_SECONDS)
            if self._is_alone:
                continue
            for address in self.addresses[1:] if self._instance else ():
                if is_tunnelled(address) != is_tunnelled(self.current):  # this network may block the other kind
                    continue
                if address in aliases or isinstance(reply := await self._ask(address, WATCH_CALL_SECONDS), FoedusError):
                    continue
                if reply.instance == self._instance:
                    aliases.add(address)
                # If both answer, the other is no standby but a copy, such as a restored backup.
                elif isinstance(await self._ask(self.current, CONFIRM_SECONDS), ConnectionFailed):
                    self.current = address
                    return

    async def _ask(self, address: str, seconds: float) -> enrolment_pb2.LocateReply | FoedusError:
        deadline = time.monotonic() + seconds
        try:
            async with await select_server_name(self.open_channel(address), seconds) as channel:
                return await _locate(channel, deadline - time.monotonic())
        except ConfigError as error:  # the credentials cannot be read at the moment
            return error


async def _locate(channel: grpc.aio.Channel, seconds: float | None) -> enrolment_pb2.LocateReply | FoedusError:
    try:
        stub = enrolment_pb2_grpc.EnrolmentStub(channel)
        reply: enrolment_pb2.LocateReply = await stub.Locate(enrolment_pb2.LocateRequest(), timeout=seconds)
    except grpc.RpcError as error:
        return from_rpc_error(error)
    except asyncio.CancelledError:
        await asyncio.sleep(CANCEL_SECONDS)  # gRPC prints a traceback if the call's loop closes before it has ended
        raise
    return reply


def _is_valid(address: str) -> bool:
    try:
        get_host_and_port(address)
    except ConfigError:
        return False
    return True


def _combine(failures: dict[str, FoedusError]) -> FoedusError:
    """Describe a failed search. Its class and hint come from the failure that is least like a standby's closed port.

    A tunnel comes first, because a direct address is always untrusted behind an inspecting proxy.
    """
    tunnels = [error for address, error in failures.items() if is_tunnelled(address)]
    main = max(
        tunnels or failures.values(), key=lambda error: (isinstance(error, PeerUntrusted), "refused" not in str(error))
    )
    causes = "; ".join(f"{address}: {error}" for address, error in failures.items())
    return type(main)(f"no server is active. {causes}", hint=main.hint or "check the servers and their database")
