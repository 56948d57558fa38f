"""A simulated site: a real task, whose work takes as long as the site's machine and line say.

A simulated site in gossip runs: the ``Peer`` of a real one, whose work and parcels take virtual time.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import cache
from pathlib import Path
from random import Random
from typing import Any

from ... import __version__
from ...client_sdk.gossip.merge_ledger import MergeLedger, open_merge_ledger
from ...client_sdk.gossip.model_store import GossipStore
from ...client_sdk.gossip.peer import Peer
from ...client_sdk.rounds.encoding import update_blocks
from ...client_sdk.rounds.evaluation import evaluate_task
from ...client_sdk.rounds.job import Job, build_refusal, build_training_job
from ...client_sdk.rounds.task_thread import run_task_code
from ...client_sdk.rounds.validation import validate_result
from ...client_sdk.storage.local_buffers import restore_local_buffers, save_local_buffers
from ...client_sdk.task import LocalResult, Measurement, Task, train_model
from ...core.clock import Clock, ManualClock
from ...errors import NotApproved, NotFound, StaleRound, StoreError
from ...modelfile import Model
from ...protos.messages import (
    Assignment,
    Delivery,
    Evaluation,
    Heartbeat,
    Hello,
    Phase,
    Release,
    SiteMessage,
    TaskOffer,
    UploadHeader,
    Work,
)
from ...server.sessions import LiveSession
from .fleet import Machine, make_rng
from .peer_transport import FEDERATION, Carry, PeerNetwork
from .server import VirtualServer
from .timed_run import Activity, ActivityKind


@dataclass(frozen=True, slots=True)
class VirtualHands:
    """The ``Hands`` of a simulated site.

    Args:
        site: whose.
        order: for what.
        turn: waits until the site has time for its data.
    """

    site: VirtualSite
    order: Assignment
    turn: Callable[[], AbstractAsyncContextManager[object]]

    async def initial(self) -> Model:
        """As ``Hands``."""
        return await self.site.fetch(self.order)

    async def train(self, model: Model, rounds_done: int) -> LocalResult:  # noqa: ARG002  (no policy limits them)
        """As ``Hands``. Where the site drops out nothing comes of it."""
        result = await self.site.train(self.order, model)
        if self.site.drops_out():
            await asyncio.Event().wait()  # for the end, which is near
        return result

    async def release(self, sha256: str) -> None:
        """As ``Hands``; no ledger keeps anything back."""

    async def permit(self) -> None:
        """As ``Hands``; nor does a policy."""

    async def evaluate(self, model: Model) -> Measurement:
        """As ``Hands``."""
        async with self.turn():
            return await self.site.measure(self.order, model)


def virtual_peer(
    site: str, office: PeerNetwork, folder: Path, clock: Clock, say: Callable[[SiteMessage], None]
) -> Peer:
    """A site's part in gossip runs, with its models and merge ledgers under ``folder``."""
    post = office.attach(site)

    def ledger(run: str) -> MergeLedger:
        return open_merge_ledger(folder / "merges", FEDERATION, run, site, post.signer, clock)

    return Peer(site, post, GossipStore(folder / "gossip"), say, cache(ledger))


def carrying(sites: Mapping[str, VirtualSite]) -> Carry:
    """How parcels go between sites: up the sender's line, then down the receiver's, as by way of the relay."""

    async def carry(sender: str, receiver: str, num_bytes: int) -> bool:
        await sites[sender].carry("upload", num_bytes)
        await sites[receiver].carry("download", num_bytes)
        return not sites[sender].loses_parcel()

    return carry


BEATS_IN_DEADLINE = 4

Spawn = Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]


@dataclass(slots=True, eq=False)
class VirtualSite:
    """A site that does what it is asked, one thing after the other.

    When its machine is gone, so is whatever it was doing: the server asks for that again once it is back.

    Args:
        name: of the site.
        task: what it trains.
        machine: how long that takes, and how often the site is gone.
        seed: of what is left to chance about the machine.
        clock: the virtual one.
        folder: for what stays at the site.
        office: by which it exchanges models with other sites.
        spawn: begins a task whose failure ends the simulation.
        stints: where it notes what it did.
    """

    name: str
    task: Task
    machine: Machine
    seed: int
    clock: Clock
    folder: Path
    office: PeerNetwork
    spawn: Spawn
    stints: list[Activity]
    _present: bool = False
    _server: VirtualServer | None = None
    _session: LiveSession | None = None
    _connected: asyncio.Event = field(default_factory=asyncio.Event)
    _dropped_out: asyncio.Event = field(default_factory=asyncio.Event)
    _jobs: dict[Work, asyncio.Task[None]] = field(default_factory=dict)
    _desk: asyncio.Lock = field(default_factory=asyncio.Lock)
    _lines: dict[ActivityKind, asyncio.Lock] = field(default_factory=lambda: defaultdict(asyncio.Lock))
    _orders: dict[Work, Assignment] = field(default_factory=dict)  # of gossip runs, the newest for each work
    _peer: Peer = field(init=False)
    _luck: Random = field(init=False)
    _parcel_luck: Random = field(init=False)
    _progress: int = 0

    def __post_init__(self) -> None:
        self._luck = make_rng(self.seed, self.name, "work")
        self._parcel_luck = make_rng(self.seed, self.name, "parcels")
        self._peer = self._started()

    async def live(self) -> None:
        """Come and go, as the machine does, until it has left for good."""
        periods = self.machine.periods(make_rng(self.seed, self.name, "periods"))
        while True:
            self._present = True
            self._connect()
            there, gone = next(periods, (None, 0.0))
            try:
                async with asyncio.timeout(there):
                    await self._dropped_out.wait()
                gone = self.machine.away_seconds
            except TimeoutError:
                pass
            self._leave()
            if gone == float("inf"):
                return
            await asyncio.sleep(gone)

    async def leave(self) -> None:
        """Be told to stop: go once others have what a run would miss, and come back as after a drop-out."""
        for work in [work for work in self._jobs if work.phase is Phase.TRAIN]:
            self._jobs.pop(work).cancel()
            if work in self._orders:
                self._take(self._orders[work])
        await self._peer.leave()
        self.kill()

    def kill(self) -> None:
        """Be gone at once, and come back as after a drop-out."""
        self._dropped_out.set()

    def own_model(self, run: str) -> Model | None:
        """Its model of a gossip run, if it has one."""
        with suppress(NotFound):
            return self._peer.store.load_model(run)
        return None

    def meet(self, server: VirtualServer | None) -> None:
        """Another server has taken the place of the one before, or none; what the site is doing goes on."""
        self._hang_up("the server is gone")
        self._server = server
        self._connect()

    def _started(self) -> Peer:
        """What a new process of the site has in memory of its gossip runs."""
        return virtual_peer(self.name, self.office, self.folder, self.clock, self._mention)

    def _connect(self) -> None:
        if self._server is None or not self._present:
            return
        card = self.office.attach(self.name).record.to_bytes()
        hello = Hello(__version__, (TaskOffer(self.task.name, ""),), self.clock.now(), card)
        try:
            self._session = self._server.welcome(self.name, hello)
        except NotApproved:
            return  # it was suspended, and asking again will not help
        self._connected.set()
        self.spawn(self._listen(self._session))

    def _leave(self) -> None:
        self._present = False
        self._dropped_out.clear()
        self._peer.interrupt()
        self._peer = self._started()
        for work in list(self._jobs):
            self._jobs.pop(work).cancel()
        if self._server is not None and self._session is not None:
            self._server.conversation.end(self._session)
        self._hang_up("the site is gone")

    def _hang_up(self, reason: str) -> None:
        if self._session is not None:
            self._session.end(reason)
        self._session = None
        self._connected.clear()

    async def _listen(self, session: LiveSession) -> None:
        while (message := await session.outgoing.get()) is not None:
            match message:
                case Assignment():
                    self._take(message)
                case Delivery():
                    self._peer.send_again(message)
                case Release():
                    self._peer.release(message)
                    for work in [work for work in self._jobs if message.covers(work)]:
                        self._jobs.pop(work).cancel()
        if session is self._session and self._server is not None:  # the server has ended it
            self._server.conversation.end(session)
            self._hang_up(session.closing)
            self._connect()

    def _take(self, order: Assignment) -> None:
        work, before = order.work, self._orders.get(order.work)
        if order.peers is not None:
            self._orders[work] = order
        if work.phase is Phase.UNITE and work in self._jobs:
            if before is not None and before.peers == order.peers:
                self._peer.report_arrivals(order)
            else:
                self._jobs.pop(work).cancel()  # another site may lead now
        if work not in self._jobs:
            self._jobs[work] = self.spawn(self._do(order))

    async def _do(self, order: Assignment) -> None:
        work = order.work
        try:
            if work.phase is Phase.UNITE:  # sites wait for each other, and do other work meanwhile
                async with self._desk:
                    pass  # what they were asked to do before is done
                await self._peer.merge(order, VirtualHands(self, order, lambda: self._desk))
                return
            async with self._desk:
                if order.peers is not None:
                    await self._gossip(work)
                else:
                    await (self._train(order) if work.phase is Phase.TRAIN else self._evaluate(order))
        except (NotFound, StaleRound):
            pass  # the round went on without this site while it was away
        except Exception as error:  # noqa: BLE001  (a task's own code may raise anything)
            await self._say(build_refusal(work, error))
        finally:
            if self._jobs.get(work) is asyncio.current_task():
                del self._jobs[work]

    async def _gossip(self, work: Work) -> None:
        order = None
        while order is not self._orders[work]:  # another attempt may have been called meanwhile
            order = self._orders[work]
            hands = VirtualHands(self, order, nullcontext)
            await (self._peer.train if work.phase is Phase.TRAIN else self._peer.mix)(order, hands)

    async def train(self, order: Assignment, model: Model) -> LocalResult:
        """Train from a model, for as long as the machine takes."""
        pace = ManualClock(self.clock.now())

        def moved(steps: int) -> None:
            pace.advance(steps * self.machine.step_seconds)

        job = replace(build_training_job(Job(order), self.name, None, moved), clock=pace)
        result = validate_result(await run_task_code(train_model, self.task, model, job))
        await self._spend(order, "train", result.num_steps * self.machine.step_seconds)
        return result

    async def _train(self, order: Assignment) -> None:
        received = await self.fetch(order)
        result = await self.train(order, received)
        if order.local_buffers:
            save_local_buffers(result.model, self.folder, order.work)
        update = b"".join(update_blocks(received, result.model))
        header = UploadHeader(
            run=order.work.run,
            round=order.work.round,
            model_sha256=order.model_sha256,
            layout_sha256=order.layout_sha256,
            num_bytes=len(update),
            sha256=hashlib.sha256(update).hexdigest(),
            num_examples=result.num_examples,
            num_steps=result.num_steps,
            metrics=result.metrics,
        )
        await self._spend(order, "upload", self.machine.line.up_seconds(len(update)), len(update))
        if not self.drops_out():
            await self._send(header, update)

    async def measure(self, order: Assignment, model: Model) -> Measurement:
        """Measure a model, for as long as the machine takes."""
        measured = await run_task_code(evaluate_task, self.task, model, order.evaluation, order.rounds)
        await self._spend(order, "evaluate", self.machine.step_seconds)
        return measured

    async def _evaluate(self, order: Assignment) -> None:
        measured = await self.measure(order, await self.fetch(order))
        if not self.drops_out():
            await self._say(Evaluation(order.work, order.model_sha256, measured.num_examples, dict(measured.metrics)))

    async def fetch(self, order: Assignment) -> Model:
        """The model that an order names."""
        server, _ = await self._line()
        model = server.model(self.name, order.model_sha256)
        await self._spend(order, "download", self.machine.line.down_seconds(order.model_bytes), order.model_bytes)
        if order.local_buffers and order.privacy is None:
            return restore_local_buffers(model, self.folder, order.work)
        return model

    async def carry(self, doing: ActivityKind, num_bytes: int) -> None:
        """Let a parcel take its time on the site's line, which carries one after the other each way."""
        line, order = self.machine.line, next(reversed(self._orders.values()))
        async with self._lines[doing]:
            seconds = line.up_seconds(num_bytes) if doing == "upload" else line.down_seconds(num_bytes)
            await self._spend(order, doing, seconds, num_bytes)

    def loses_parcel(self) -> bool:
        """Whether something that it has sent to another site is lost."""
        return self._parcel_luck.random() < self.machine.line.loss

    async def _spend(self, order: Assignment, doing: ActivityKind, seconds: float, num_bytes: int = 0) -> None:
        """Let time pass, with a sign of life often enough for the deadline."""
        left, beat = seconds, order.deadline_seconds / BEATS_IN_DEADLINE
        while left > beat:
            await asyncio.sleep(beat)
            left -= beat
            self._progress += 1
            if self._server is not None and self._session is not None:
                self._server.conversation.handle(self._session, Heartbeat(order.work, self._progress))
        await asyncio.sleep(left)
        self.stints.append(Activity(self.name, doing, self.clock.monotonic(), seconds, num_bytes))

    def drops_out(self) -> bool:
        """Whether the work is lost, and the site with it."""
        if self._luck.random() < self.machine.drop_out:
            self._dropped_out.set()
        return self._dropped_out.is_set()

    async def _line(self) -> tuple[VirtualServer, LiveSession]:
        """The server and this site's session, once there are such."""
        while self._server is None or self._session is None:
            await self._connected.wait()
        return self._server, self._session

    def _mention(self, message: SiteMessage) -> None:
        """Say something that the server asks for again, should it have missed it."""
        if self._server is not None and self._session is not None:
            with suppress(StaleRound):
                self._server.conversation.handle(self._session, message)

    async def _say(self, message: SiteMessage) -> None:
        server, session = await self._line()
        server.conversation.handle(session, message)

    async def _send(self, header: UploadHeader, update: bytes) -> None:
        while True:
            server, _ = await self._line()
            try:
                await server.receive_update(self.name, header, update)
                return
            except StoreError:
                if server is self._server:
                    raise  # it was not killed, but cannot keep the update
