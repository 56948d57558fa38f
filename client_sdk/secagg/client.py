"""A site's part in secure sums: the server's messages are answered as they come, whatever else the site is doing.

What is too long to be said in secure sums on its way, beside whatever else the site is doing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

import numpy as np
import numpy.typing as npt

from ...core.files import storage_errors
from ...core.logs import log_event
from ...errors import ConfigError, FoedusError, PolicyRefused, SecureSumFailed, StoreError
from ...privacy.analytics.query import Query
from ...privacy.secagg.abort import AbortCode
from ...privacy.secagg.abort import Rejection as SumRefusal
from ...privacy.secagg.client.member import BufferedUpdate, LocalContext
from ...privacy.secagg.client.share_files import get_attachment_name
from ...privacy.secagg.client.state import SiteState, Stage, Step
from ...privacy.secagg.crypto.signing import Kind
from ...privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from ...privacy.secagg.protocol.messages import unframe
from ...protos.config_digest import config_sha256, training_sha256
from ...protos.messages import Assignment, Question, Refusal, SecureMessage, SiteMessage, Work
from ..home import SiteHome
from ..transport.payload import UploadPayload, build_sum_shares_payload
from .steps import SecAggSteps, Update
from .store import SecAggStore

log = logging.getLogger(__name__)


@dataclass(slots=True)
class BackgroundTransfers:
    """At most one for each piece of work: the server has nothing more to say before that is answered."""

    _under_way: dict[Work, tuple[SecureMessage, asyncio.Task[None]]] = field(default_factory=dict)

    def begin(self, message: SecureMessage, moving: Callable[[], Coroutine[None, None, None]]) -> None:
        """Move what a message is about, unless that is under way: who comes back is told it again."""
        work = message.work
        if work in self._under_way and self._under_way[work][0] == message:
            return
        self.stop(work)
        task = asyncio.create_task(moving())
        self._under_way[work] = message, task
        task.add_done_callback(lambda done: self._over(work, done))

    def stop(self, work: Work) -> None:
        """What is on its way is of no use any more."""
        if work in self._under_way:
            self._under_way.pop(work)[1].cancel()

    def forget(self, run: str, through: int) -> None:
        """The rounds of a run up to one are over."""
        for work in [work for work in self._under_way if work.run == run and work.round <= through]:
            self.stop(work)

    async def interrupt(self) -> None:
        """Stop everything, for shutting down."""
        tasks = [task for _, task in self._under_way.values()]
        for work in list(self._under_way):
            self.stop(work)
        await asyncio.gather(*tasks, return_exceptions=True)

    def _over(self, work: Work, task: asyncio.Task[None]) -> None:
        if work in self._under_way and self._under_way[work][1] is task:
            del self._under_way[work]


async def run_to_completion(begun: Coroutine[None, None, None]) -> None:
    """Wait until something is over, even if cancelled meanwhile: a thread goes on without the task that waits for it,
    and what comes next must not overtake it. What becomes of it then, nobody asks."""
    task = asyncio.create_task(begun)
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.gather(task, return_exceptions=True)
        raise


MAX_WAITING = 64  # messages of the server, each of ``SECURE_BYTES`` at most
_LEAVING = {Mode.SHARES: (Stage.SETTLED, Stage.DEALT)}  # where the update leaves, or may leave again
MODEL_REUSED = (
    "; the difference of two sums can reveal an update: begin with a model that nobody has trained from, or ask the "
    "site about secure.repeat_starts"
)


@dataclass(frozen=True, slots=True)
class ExpectedWork:
    """Work that the site was asked for.

    Attributes:
        order: the latest.
        local: what it knows of the work by itself; None until it has found that it may do it.
        query: what a question asks.
    """

    order: Assignment | Question
    local: LocalContext | None = None
    query: Query | None = None


@dataclass(frozen=True, slots=True)
class QueuedMessage:
    """A message of the server, and the order that was the latest when it came: it may be of an earlier attempt by the
    time that it is answered."""

    message: SecureMessage
    order: Assignment | Question | None


@dataclass(slots=True)
class SecAggClient:
    """Sessions of one site.

    Args:
        home: where the site's keys and policy are; the policy is read anew for each message.
        store: its states.
        say: sends on the session, or drops the message while there is none; the server asks again.
        refused: told of work whose secure sum this site has left.
        kept: reads the update that was masked in a session, for as long as the round is not over.
        fetch: fetches a box into a folder, given its digest in hex and its size.
        upload: brings shares of sums that are too long for the session to the server.
    """

    home: SiteHome
    store: SecAggStore
    send: Callable[[SiteMessage], None]
    refused: Callable[[Work], None]
    kept: Callable[[SessionDescriptor], npt.NDArray[np.float32]]
    fetch: Callable[[Path, str, int], Awaitable[None]]
    upload: Callable[[UploadPayload], Awaitable[None]]
    _steps: SecAggSteps = field(init=False)
    _expected: dict[Work, ExpectedWork] = field(default_factory=dict)
    _early: dict[Work, SecureMessage] = field(default_factory=dict)
    _current: dict[Work, bytes] = field(default_factory=dict)  # sid of what was answered since the assignment
    _queue: asyncio.Queue[QueuedMessage] = field(default_factory=lambda: asyncio.Queue(MAX_WAITING))
    _moving: BackgroundTransfers = field(default_factory=BackgroundTransfers)
    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    _news: asyncio.Event = field(default_factory=asyncio.Event)

    def __post_init__(self) -> None:
        self._steps = SecAggSteps(self.home, self.store, self.kept)

    def announce(self, order: Assignment | Question) -> None:
        """Work has come, for another attempt perhaps: what was said about an earlier one counts no more."""
        self._expected[order.work] = ExpectedWork(order)
        self._current.pop(order.work, None)
        self._moving.stop(order.work)

    async def expect(self, order: Assignment | Question, local: LocalContext, query: Query | None = None) -> None:
        """The site may do this work, if it is the latest: its sum is joined when the offer comes, or has come.

        Raises:
            ConfigError: this site can be in no secure sum.
        """
        work = order.work
        self._steps.load_member()
        if work not in self._expected or self._expected[work].order is not order:
            return
        self._expected[work] = ExpectedWork(order, local, query)
        if (early := self._early.pop(work, None)) is not None:
            await self.receive(early)

    async def receive(self, message: SecureMessage) -> None:
        """Take a message of the server, as soon as those before it leave room."""
        await self._queue.put(QueuedMessage(message, self._order(message.work)))

    async def run(self) -> None:
        """Answer one message after the other, until cancelled. What is long is fetched beside, so that other sums need
        not wait for it. Files that were left behind when the site was killed are removed first."""
        try:
            await asyncio.to_thread(self._sweep)
            while True:
                heard = await self._queue.get()
                await self._attend(heard.message.work, partial(self._hear_out, heard))
        finally:
            await self._moving.interrupt()

    async def mask(
        self, order: Assignment | Question, update: Callable[[SessionDescriptor], Update], weight: int | None = None
    ) -> Step:
        """Wait until shares are dealt, then mask an update, or the counters of a query; or share an update as it is.

        Args:
            order: what it was made for: it enters no session that was joined for another order.
            update: reads it, in a thread.
            weight: in the sum; None where it is not weighted.

        Returns:
            A step without a reply where there is nothing to send: the session has the update, or this site has left.

        Raises:
            InvalidUpdate: the update cannot be used.
            StoreError: it cannot be read, or the state not be kept.
        """
        work = order.work
        while True:
            async with self._turn:
                state = await asyncio.to_thread(self.store.find, work.run, work.round)
                joined = state is not None and state.descriptor.sid == self._current.get(work)
                if state is not None and joined and _same_work(self._order(work), order):
                    if state.stage in _LEAVING.get(state.descriptor.mode, (Stage.DELIVERED, Stage.MASKED)):
                        step = await asyncio.to_thread(self._steps.mask, state, update, weight, order)
                        if step.refusal is not None:
                            self._leave(work, step.refusal)
                        return step
                    if state.stage >= Stage.ACKED:
                        return Step(state)
                news = self._news
            await news.wait()

    def forget(self, run: str, through: int) -> None:
        """The rounds of a run up to one are over."""
        self._moving.forget(run, through)
        for known in (self._expected, self._early, self._current):
            for work in [work for work in known if work.run == run and work.round <= through]:
                del known[work]
        self.store.forget(run, through)
        self._sweep()

    def attachment_path(self, state: SiteState, reply: bytes) -> Path:
        """Where the file lies that an answer goes with."""
        return self._steps.files.path(state.descriptor.sid, get_attachment_name(state, reply))

    def _sweep(self) -> None:
        self._steps.files.keep_sessions(self.store.sessions())

    def _order(self, work: Work) -> Assignment | Question | None:
        return self._expected[work].order if work in self._expected else None

    async def _hear_out(self, heard: QueuedMessage) -> None:
        """Answer a message, or begin to fetch the boxes that it is about."""
        message = heard.message
        kind, sid, _ = unframe(message.body)
        wanted = (
            await asyncio.to_thread(self._steps.list_shares_to_fetch, message.work, message.body)
            if kind is Kind.BOXES
            else {}
        )
        if not wanted:
            await self._answer(heard)
            return

        async def answer_with_boxes() -> None:
            folder = self._steps.files.folder(sid)
            for sha256, num_bytes in wanted.values():
                await self.fetch(folder, sha256.hex(), num_bytes)
            await self._answer(heard)

        self._moving.begin(message, partial(self._attend, message.work, answer_with_boxes))

    async def _attend(self, work: Work, answer: Callable[[], Awaitable[None]]) -> None:
        """Answer a message; whatever comes of it, others can be heard."""
        try:
            await answer()
        except (ConfigError, StoreError) as error:  # ours to mend
            self._refuse(work, error.code, str(error))
        except FoedusError as error:  # no message, or none of a session that is under way
            log_event(log, "message_refused", logging.WARNING, work=str(work), reason=str(error))
        except Exception as error:  # noqa: BLE001  (a bug must not make the site deaf to this sum, and all others)
            log_event(log, "message_failed", logging.ERROR, error=error, work=str(work))
        news, self._news = self._news, asyncio.Event()
        news.set()

    async def _answer(self, heard: QueuedMessage) -> None:
        async with self._turn:
            await run_to_completion(self._answer_in_turn(heard))

    async def _answer_in_turn(self, heard: QueuedMessage) -> None:
        work, body = heard.message.work, heard.message.body
        kind, sid, _ = unframe(body)
        if kind is Kind.OFFER:
            expected = self._expected.get(work)
            if expected is None or expected.local is None:
                self._keep_early(heard.message)
                return
            step = await asyncio.to_thread(self._steps.join, body, work, expected.local, expected.query, expected.order)
        else:
            state = await asyncio.to_thread(self.store.find, work.run, work.round)
            if state is None or state.descriptor.sid != sid:
                raise SecureSumFailed("the message is of a session that this site has not joined")
            step = await asyncio.to_thread(self._steps.answer, state, body)
        if isinstance(step, SumRefusal):
            self._leave(work, step)
        elif step.refusal is not None:
            log_event(log, "message_refused", logging.WARNING, work=str(work), reason=step.refusal.reason)
            if step.state.stage is Stage.ENDED:
                self._leave(work, step.refusal)
        else:
            if self._order(work) is heard.order:
                self._current[work] = step.state.descriptor.sid  # of its group, where there are groups
            if kind is Kind.SURVIVORS:
                step = await asyncio.to_thread(self._steps.sketch, step)
            if not step.reply:
                return
            if get_attachment_name(step.state, step.reply):
                parcel = build_sum_shares_payload(step, self.attachment_path(step.state, step.reply))
                self._moving.begin(heard.message, partial(self._attend, work, partial(self.upload, parcel)))
            else:
                self.send(SecureMessage(work, step.reply))

    def _keep_early(self, offer: SecureMessage) -> None:
        """Until the desk has asked the policy; the oldest makes room, should the server offer without end."""
        while len(self._early) >= MAX_WAITING:
            del self._early[next(iter(self._early))]
        self._early[offer.work] = offer

    def _leave(self, work: Work, refusal: SumRefusal) -> None:
        if refusal.code is AbortCode.LATE:
            self.refused(work)  # the server knows
            return
        code = PolicyRefused if refusal.code in (AbortCode.POLICY, AbortCode.ALREADY_REVEALED) else SecureSumFailed
        mend = MODEL_REUSED if refusal.reason.startswith("model-reused") else ""
        self._refuse(work, code.__name__, f"{refusal.code}: {refusal.reason}{mend}")

    def _refuse(self, work: Work, code: str, reason: str) -> None:
        log_event(log, "secure_sum_left", logging.WARNING, work=str(work), code=code, reason=reason)
        self.send(Refusal(work, code, reason))
        self.refused(work)


def build_local_context(
    order: Assignment, num_coordinates: int, prepared: BufferedUpdate | None = None, num_buffers: int = 0
) -> LocalContext:
    """What a site knows by itself of training, whose layout has so many trainable values; and of an update that it has
    prepared before."""
    return LocalContext(
        num_coordinates=num_coordinates,
        layout_digest=bytes.fromhex(order.layout_sha256),
        model_digest=bytes.fromhex(order.model_sha256),
        config_digest=config_sha256(order),
        prepared=prepared,
        num_buffers=0 if order.local_buffers else num_buffers,
    )


def _same_work(latest: Assignment | Question | None, order: Assignment | Question) -> bool:
    """Whether what was made for an order is what the latest one asks for, in another attempt perhaps."""
    if isinstance(latest, Assignment) and isinstance(order, Assignment):
        return training_sha256(latest) == training_sha256(order)
    return latest == order


def read_update(path: Path, num_coordinates: int) -> npt.NDArray[np.float32]:
    """Read the first float32 values of an update file: the differences, then the floating buffers.

    Raises:
        StoreError: it cannot be read.
    """
    with storage_errors(f"reading {path}"):
        return np.fromfile(path, "<f4", num_coordinates)


def compute_weight(num_examples: int, examples_per_weight: int) -> int:
    """Return a site's weight before the session caps it: units of ``examples_per_weight``, rounded up."""
    return -(-num_examples // examples_per_weight)
