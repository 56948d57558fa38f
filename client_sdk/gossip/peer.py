"""A site's part in gossip runs: it trains its own model, sends it to other sites, and mixes it with theirs.

Whatever leaves is on the disk before, so that a site that was killed says and sends the same again. Neither network nor
clock is in here: under virtual time the same code runs.

What a gossip run needs of a site's task and data.

Which gossip runs would miss what a site has of them, if it left.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Protocol

import numpy as np

from ...aggregators.gossip.mixing import create_gossip_method, mix_if_finite
from ...aggregators.gossip.state import JOINING, GossipState
from ...core.logs import log_event
from ...errors import FoedusError, NotFound, StaleRound
from ...modelfile import Model
from ...privacy.peers.envelopes import ExchangeId
from ...protos.messages import Assignment, Delivery, Evaluation, Outcome, Refusal, Release, SiteMessage
from ..peers.transport import PeerTransport, sent_file
from ..rounds.encoding import require_finite
from ..task import LocalResult, Measurement
from .exchange import ModelExchange
from .global_merge import merge_all
from .merge_ledger import MergeLedger
from .model_store import GossipStore, LocalModel, flatten_model, unflatten_model
from .neighbourhood import Neighbourhood, build_neighbourhood, derive_masks

log = logging.getLogger(__name__)


class LocalTrainer(Protocol):
    """What is done with the site's task and data for one assignment, if the site allows it."""

    async def initial(self) -> Model:
        """Fetch the model that the run began with."""
        ...

    async def train(self, model: Model, rounds_done: int) -> LocalResult:
        """Train from the site's own model, after so many rounds of its run."""
        ...

    async def release(self, sha256: str) -> None:
        """Let the trained model of this name leave."""
        ...

    async def permit(self) -> None:
        """Let a model leave that was not trained in this round."""
        ...

    async def evaluate(self, model: Model) -> Measurement:
        """Measure the site's own model on held-out data."""
        ...


@dataclass(slots=True)
class PendingHandovers:
    """The runs of which a site has a part that others have not."""

    _runs: set[str] = field(default_factory=set)
    _fewer: asyncio.Event = field(default_factory=asyncio.Event)

    def mark(self, run: str, *, needed: bool) -> None:
        """Whether a run would miss the site."""
        if needed:
            self._runs.add(run)
        else:
            self._runs.discard(run)
            self._fewer.set()

    def __contains__(self, run: str) -> bool:
        return run in self._runs

    async def wait_until_empty(self) -> None:
        """Wait until no run would miss the site."""
        while self._runs:
            log_event(log, "handing_on", runs=sorted(self._runs))  # for whoever waits for the end
            self._fewer.clear()
            await self._fewer.wait()


DISTANCE: Final = "consensus_distance"  # the metric that says by how much mixing has moved a site's model (L2 norm)
NOT_EVALUATED: Final = Measurement(num_examples=0, metrics={})


@dataclass(frozen=True, slots=True)
class ActiveExchange:
    """What goes on with other sites beside whatever this one does: the exchange of a round, or a merge of all models.

    ``said`` is what the server was told of the model that is exchanged; ``again`` brings what was lost on the way.
    """

    round: int
    task: asyncio.Task[None]
    report: Evaluation | None = None
    resends: set[asyncio.Task[None]] = field(default_factory=set)


@dataclass(slots=True)
class Peer:
    """One site in all its gossip runs.

    Args:
        site: its name.
        post: what carries models to and from other sites.
        states: its own models.
        say: sends on the session, or drops the message while there is none; the server asks again.
        ledger: where it is written down who merged what in a run.
    """

    site: str
    transport: PeerTransport
    store: GossipStore
    send: Callable[[SiteMessage], None]
    ledger: Callable[[str], MergeLedger]
    _exchanges: dict[str, ActiveExchange] = field(default_factory=dict)
    _needed: PendingHandovers = field(default_factory=PendingHandovers)
    _leaving: bool = False

    async def train(self, order: Assignment, hands: LocalTrainer) -> None:
        """Train for a round, unless that was done. Models are then exchanged beside whatever the site does next.

        A site that leaves gives its model away as it is.

        Raises:
            FoedusError: the model could not be trained or kept, or must not leave.
        """
        now = await self._meet(order)
        own = await asyncio.to_thread(self.store.load, now.work.run)
        trained = own is not None and own.report.work.round == now.work.round
        held = own if trained or not now.joins else None  # what it has handed on once is its own no more
        self._note(now, held)
        if self._leaving and not trained:
            if held is not None:
                await self._give_away(now, held, hands)
            return
        if own is None or not trained:
            own = await self._trained(now, own, hands)
        if own.state.ready:
            await hands.release(own.report.model_sha256)
        await self._exchange(now, own, own.report)

    async def mix(self, order: Assignment, hands: LocalTrainer) -> None:
        """Mix the site's model with those that have come, unless that was done, and tell the server what came of it.

        Raises:
            FoedusError: a model that had come cannot be read any more, or the new one cannot be kept.
        """
        own = await asyncio.to_thread(self.store.load, order.work.run)
        if own is not None and own.report.work.round > order.work.round:
            self.send(Refusal(order.work, StaleRound.__name__, f"this site has gone on to {own.report.work}"))
            return
        now = await self._meet(order)
        self._stop(now.work.run)
        if own is not None and own.report.work != now.work:
            own = await self._mixed(now, own, hands)
        self._note(now, own)
        await self._tell(now, own)

    async def merge(self, order: Assignment, hands: LocalTrainer) -> None:
        """Give the site's model into a merge of all, take over what comes of it, and tell the server.

        This waits for other sites, so it is done beside other work. A newer attempt ends it, and so does ``release``.

        Raises:
            FoedusError: the leader cannot be believed, or a model cannot be read, merged or kept.
        """
        now, run = build_neighbourhood(order, self.site), order.work.run
        self._stop(run)
        if task := asyncio.current_task():
            self._exchanges[run] = ActiveExchange(now.work.round, task)
        own = await asyncio.to_thread(self.store.load, run)
        if own is not None and (own.report.work, own.report.attempt) != (now.work, now.exchange.attempt):
            own = await self._united(now, hands)
        await self._tell(now, own)

    def report_arrivals(self, order: Assignment) -> None:
        """A merge that is under way was asked for once more: tell the server again whose models are here."""
        now = build_neighbourhood(order, self.site)
        for arrival in self.transport.arrived(now.exchange):
            self.send(Delivery(now.work, now.exchange.attempt, arrival.sender, self.site, arrival.sha256))

    def send_again(self, lost: Delivery) -> None:
        """Something that this site has sent did not arrive, as the server says: it leaves once more."""
        exchange = ExchangeId(lost.work.run, lost.work.round, lost.attempt)
        underway = self._exchanges.get(exchange.run)
        if underway is not None and underway.round == exchange.round:
            underway.resends.add(asyncio.create_task(self._sent_again(exchange, lost.receiver)))

    def release(self, release: Release) -> None:
        """A round is over, and its run if it was cancelled: what was sent in it is needed no more. It is said again
        while later ones go on."""
        run, round = release.work.run, release.work.round
        unmixed = run in self._exchanges and self._exchanges[run].round <= round
        if unmixed or release.outcome is Outcome.CANCELLED:
            self._stop(run)
            self._needed.mark(run, needed=False)
        self.transport.forget(run, round)
        self.store.delete_round_files(run, round)

    async def leave(self) -> None:
        """Hand on what runs would miss, in the exchange of this round or the next; this returns when others have it."""
        self._leaving = True
        for run, underway in self._exchanges.items():
            if run in self._needed and underway.report is not None:
                self.send(replace(underway.report, leaves=True))
        await self._needed.wait_until_empty()

    def interrupt(self) -> None:
        """Stop sending, for shutting down."""
        for run in list(self._exchanges):
            self._stop(run)

    async def _give_away(self, now: Neighbourhood, own: LocalModel, hands: LocalTrainer) -> None:
        """Send the site's model as it is, if the policy still allows its run; the site takes it along if not."""
        try:
            await hands.permit()
        except FoedusError:
            self._needed.mark(now.work.run, needed=False)
            raise
        await self._exchange(now, own, Evaluation(now.work, own.report.model_sha256, 0, {}))

    async def _exchange(self, now: Neighbourhood, own: LocalModel, said: Evaluation) -> None:
        """Tell the server of the site's model, and send it to the neighbours."""
        self._note(now, own)
        run, said = now.work.run, replace(said, attempt=now.exchange.attempt, leaves=self._leaving)
        self.send(said)
        self._stop(run)
        exchanging = await asyncio.to_thread(self._exchanging, now)
        self._exchanges[run] = ActiveExchange(now.work.round, asyncio.create_task(exchanging.run(own.state)), said)

    async def _meet(self, order: Assignment) -> Neighbourhood:
        now = await asyncio.to_thread(build_neighbourhood, order, self.site)
        believed = self.transport.expect(now.exchange, now.members, now.max_message_bytes)
        return await asyncio.to_thread(self._masked, now, believed) if now.settings.mixing == "masked" else now

    def _masked(self, now: Neighbourhood, believed: frozenset[str]) -> Neighbourhood:
        masks = None
        # A model that is in one sum already is in no other: of two sums a neighbour in both would know the difference.
        if self.ledger(now.work.run).attempts(now.work.round) <= {now.exchange.attempt}:
            masks = derive_masks(now, self.site, {self.site, *now.receivers}, believed, self.transport)
        return replace(now, method=create_gossip_method(now.settings, masks))

    async def _sent_again(self, exchange: ExchangeId, receiver: str) -> None:
        try:
            path = sent_file(self.store.round_folder(exchange.run), exchange, receiver)
            await self.transport.send_again(exchange, receiver, path)
        except FoedusError as error:
            log_event(log, "parcel_not_sent", logging.WARNING, error, exchange=str(exchange), receiver=receiver)

    async def _tell(self, now: Neighbourhood, own: LocalModel | None) -> None:
        if own is None:
            self.send(Refusal(now.work, NotFound.__name__, "this site has lost its part in the run"))
            return
        head = await asyncio.to_thread(self.ledger(now.work.run).head)
        self.send(replace(own.report, attempt=now.exchange.attempt, seal=head.decode()))

    async def _trained(self, now: Neighbourhood, before: LocalModel | None, hands: LocalTrainer) -> LocalModel:
        initial = await asyncio.to_thread(self.store.load_initial, now.work.run)
        if initial is None:
            initial = await hands.initial()
            await asyncio.to_thread(self.store.save_initial, now.work.run, initial)
        rounds_done = before.rounds_done if before else 0
        if now.joins:
            return await asyncio.to_thread(
                self.store.save, now.work, initial, JOINING, initial.counters_C, NOT_EVALUATED, rounds_done
            )
        if before is not None and before.state.ready:
            state, counters_C = before.state, before.counters_C
            if now.settings.topology == "leader":  # who merges must know from where all have come
                await asyncio.to_thread(self.store.snapshot, now.work.run, "begun", now.work.round)
        else:
            state, counters_C = GossipState(flatten_model(initial)), initial.counters_C
        result = await hands.train(unflatten_model(initial, state, counters_C), rounds_done)
        initial.layout.require(result.model.layout, "the trained model")
        require_finite(result.model)
        state = state.apply_training(flatten_model(result.model))
        measured = Measurement(num_examples=result.num_examples, metrics=result.metrics)
        return await asyncio.to_thread(
            self.store.save, now.work, initial, state, result.model.counters_C, measured, rounds_done + 1
        )

    async def _mixed(self, now: Neighbourhood, own: LocalModel, hands: LocalTrainer) -> LocalModel:
        exchanging = await asyncio.to_thread(self._exchanging, now)
        received = await asyncio.to_thread(exchanging.load_received)
        parcels = {sender: one.parcel for sender, one in received.items()}
        state = await asyncio.to_thread(mix_if_finite, now.method, own.state, parcels, now.delivered, self.site)
        initial = await asyncio.to_thread(self.store.load_initial, now.work.run)
        assert initial is not None  # noqa: S101  (it has been trained from)
        measured = NOT_EVALUATED
        if state.ready and now.evaluates:
            measured = await hands.evaluate(unflatten_model(initial, state, own.counters_C))
        measured = _with_distance(measured, own.state, state)
        changed = state is not own.state
        enter = partial(exchanging.record_merge, received) if changed else str
        own = await asyncio.to_thread(
            self.store.save, now.work, initial, state, own.counters_C, measured, own.rounds_done, enter=enter
        )
        if changed and now.settings.mixing == "masked":  # nothing else may be shown to a leader
            await asyncio.to_thread(self.store.snapshot, now.work.run, "shared")
        return own

    async def _united(self, now: Neighbourhood, hands: LocalTrainer) -> LocalModel:
        merged = await merge_all(now, self.site, self.store, self.transport, self.ledger(now.work.run), self.send)
        state, given = GossipState(flatten_model(merged.model)), merged.contribution
        measured = await hands.evaluate(merged.model) if now.evaluates else NOT_EVALUATED
        measured = _with_distance(measured, given.state, state)
        counters_C, attempt = merged.model.counters_C, now.exchange.attempt
        return await asyncio.to_thread(
            self.store.save, now.work, merged.initial, state, counters_C, measured, given.rounds_done, attempt
        )

    def _exchanging(self, now: Neighbourhood) -> ModelExchange:
        run = now.work.run
        num_values, ledger = self.store.num_values(run), self.ledger(run)
        return ModelExchange(
            self.site, now, self.transport, self.store.round_folder(run), num_values, self.send, ledger
        )

    def _note(self, now: Neighbourhood, own: LocalModel | None) -> None:
        needed = own is not None and own.state.ready and now.settings.hands_on
        self._needed.mark(now.work.run, needed=needed)

    def _stop(self, run: str) -> None:
        if run in self._exchanges:
            underway = self._exchanges.pop(run)
            for task in (underway.task, *underway.resends):
                task.cancel()


def _with_distance(measured: Measurement, before: GossipState, after: GossipState) -> Measurement:
    if not (before.ready and after.ready):
        return measured
    moved = float(np.linalg.norm(np.subtract(after.values_D, before.values_D, dtype=np.float64)))
    return replace(measured, metrics={**measured.metrics, DISTANCE: moved})
