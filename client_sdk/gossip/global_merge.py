"""A merge for all through one of them, in swarm learning every round's: whose turn it is to lead follows from a hash.

Each member sends the leader its model, takes over what comes back if its own is in it, and countersigns that. Who calls
the members settles which attempt counts: whatever a leader of an earlier one still says is not listened to, and the
site's ledger refuses it too.

A site's models, as it gives them into a merge of all: what it has trained or mixed, and from where it had come.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np

from ...aggregators.gossip.state import JOINING, GossipState
from ...aggregators.registry import aggregator_for
from ...core.files import private_folder, sha256_file
from ...core.logs import log_event
from ...errors import Corrupt, FoedusError, InvalidUpdate, NotFound, StaleRound
from ...layout import Layout
from ...modelfile import Model, model_sha256
from ...privacy.merges.entries import MergeInput, read_receipt, to_canonical_json
from ...privacy.peers.envelopes import ExchangeId
from ...privacy.peers.records import PeerRecord
from ...protos.messages import Delivery
from ..peers.transport import Arrival, PeerTransport, sent_file
from .arrays import read_arrays, write_arrays
from .merge_ledger import MergeLedger
from .merge_rules import AggregatorMerge, ExactMean, FullModel, MergeRule
from .model_store import GossipStore, LocalModel, flatten_model, unflatten_model
from .neighbourhood import Neighbourhood

log = logging.getLogger(__name__)


SLACK_BYTES: Final = 1 << 16  # what a file has beside its values


@dataclass(frozen=True, slots=True)
class GlobalMerge:
    """One site's part in one attempt at a merge. Whoever leads has the models of all in memory.

    Args:
        site: its name.
        leader: whose turn it is.
        exchange: the attempt.
        members: the card of each, this site's too.
        layout: of the model.
        combining: what the leader makes of the models.
        named: the SHA-256 under which a model is known.
        post: what carries the files.
        ledger: where it is written down and countersigned.
        folder: where files lie until the round is over; what was sent is sent again as it was.
        came: is told whose model the leader has, and its SHA-256: these members may leave now.
    """

    site: str
    leader: str
    exchange: ExchangeId
    members: Mapping[str, PeerRecord]
    layout: Layout
    rule: MergeRule
    hash_model: Callable[[FullModel], str]
    transport: PeerTransport
    ledger: MergeLedger
    folder: Path
    on_arrival: Callable[[str, str], None]

    async def run(self, own: FullModel) -> FullModel:
        """Give the site's model, and return what all go on with. Begin again after a restart, with the same model.

        It waits for every member: cancel it when there is another attempt, without those who are gone.

        Raises:
            ProtocolError: what came is not what the leader has signed, or this site's model is not in it.
            StaleRound: the round is over.
            FoedusError: the models cannot be merged, or a file cannot be written.
        """
        self.transport.expect(
            self.exchange, self.members, 4 * self._num_values + 8 * self.layout.num_counters + SLACK_BYTES
        )
        path = self._path(self.leader)
        digest = await asyncio.to_thread(self._write_own, path, own)
        if self.leader == self.site:
            return await self._lead(own, digest)
        await asyncio.to_thread(
            self.ledger.record_sent, self.exchange.round, {self.leader: digest}, self.exchange.attempt
        )
        await self.transport.send(self.exchange, self.leader, path)
        async for arrival in self.transport.arrivals(self.exchange):
            if arrival.sender == self.leader:
                return await asyncio.to_thread(self._adopt, arrival)
        raise StaleRound(f"{self.exchange} is over")

    async def _lead(self, own: FullModel, digest: str) -> FullModel:
        came, heads, digests = {self.site: own}, dict[str, bytes](), {self.site: digest}
        if len(came) < len(self.members):
            async for arrival in self.transport.arrivals(self.exchange):
                came[arrival.sender], heads[arrival.sender] = await asyncio.to_thread(self._read_other, arrival)
                digests[arrival.sender] = arrival.sha256
                self.on_arrival(arrival.sender, arrival.sha256)
                if len(came) == len(self.members):
                    break
            else:
                raise StaleRound(f"{self.exchange} is over")
        seed = int.from_bytes(hashlib.sha256("/".join(digests[site] for site in sorted(digests)).encode()).digest()[:8])
        combined = await asyncio.to_thread(self.rule, came, seed)
        inputs = [MergeInput(site=site, sha256=digests[site], weight=combined.weights[site]) for site in came]
        entry = await asyncio.to_thread(
            self.ledger.record_merge,
            self.exchange.round,
            "leader",
            self.rule.name,
            inputs,
            self.hash_model(combined.model),
            heads,
            self.exchange.attempt,
        )
        async with asyncio.TaskGroup() as group:
            for site in sorted(self.members.keys() - {self.site}):
                group.create_task(self._give(site, combined.model, to_canonical_json(entry.receipt(site)).decode()))
        return combined.model

    async def _give(self, site: str, whole: FullModel, receipt: str) -> None:
        path = self._path(site)
        try:
            await asyncio.to_thread(write_arrays, path, whole.to_arrays(), {"receipt": receipt})
            await self.transport.send(self.exchange, site, path)
        except FoedusError as error:
            log_event(log, "merge_not_sent", logging.WARNING, error, exchange=str(self.exchange), receiver=site)

    def _adopt(self, arrival: Arrival) -> FullModel:
        arrays, metadata = read_arrays(arrival.path)
        whole = FullModel.from_arrays(arrays, self._num_values, self.layout.num_counters)
        receipt = read_receipt(metadata.get("receipt", "").encode())
        self.ledger.adopt(receipt, self.leader, self.members[self.leader].signing_key, self.hash_model(whole))
        return whole

    def _read_other(self, arrival: Arrival) -> tuple[FullModel, bytes]:
        """Another site's model, or none where something else came: no site can keep the others from merging."""
        try:
            arrays, metadata = read_arrays(arrival.path)
            return FullModel.from_arrays(arrays, self._num_values, self.layout.num_counters), metadata.get(
                "head", ""
            ).encode()
        except (Corrupt, InvalidUpdate) as error:
            log_event(log, "model_refused", logging.WARNING, error, exchange=str(self.exchange), sender=arrival.sender)
            return FullModel(JOINING.whole, np.zeros(self.layout.num_counters, np.int64)), b""

    def _write_own(self, path: Path, own: FullModel) -> str:
        if not path.exists():
            private_folder(self.folder)
            write_arrays(path, own.to_arrays(), {"head": self.ledger.head().decode()})
        return sha256_file(path)

    def _path(self, receiver: str) -> Path:
        return sent_file(self.folder, self.exchange, receiver)

    @property
    def _num_values(self) -> int:
        return self.layout.num_trainable + self.layout.num_buffers


@dataclass(frozen=True, slots=True, eq=False)
class MergedModel:
    """The model that all sites have now, the one with which the run began, and what this site had given."""

    model: Model
    initial: Model
    contribution: LocalModel


async def merge_all(
    now: Neighbourhood,
    site: str,
    states: GossipStore,
    post: PeerTransport,
    ledger: MergeLedger,
    say: Callable[[Delivery], None],
) -> MergedModel:
    """Take part in one attempt at making the models of all members one.

    Args:
        now: which.
        site: this one.
        states: its models; each attempt at a round is given the same.
        post, ledger: as of ``Merging``.
        say: tells the server whose models a leader has.

    Raises:
        FoedusError: as ``Merging.run``.
    """
    initial, given, combining = await asyncio.to_thread(_read, now, site, states)

    def model(whole: FullModel) -> Model:
        return unflatten_model(initial, GossipState(whole.payload.values_K), whole.counters_C)

    merging = GlobalMerge(
        site=site,
        leader=now.leader,
        exchange=now.exchange,
        members=now.members,
        layout=initial.layout,
        rule=combining,
        hash_model=lambda whole: model_sha256(model(whole)),
        transport=post,
        ledger=ledger,
        folder=states.round_folder(now.work.run),
        on_arrival=lambda sender, sha256: say(Delivery(now.work, now.exchange.attempt, sender, site, sha256)),
    )
    whole = await merging.run(FullModel(given.state.whole, given.counters_C, given.report.num_examples))
    return MergedModel(model(whole), initial, given)


def _read(now: Neighbourhood, site: str, states: GossipStore) -> tuple[Model, LocalModel, MergeRule]:
    run, initial, given = now.work.run, states.load_initial(now.work.run), _given(now, states)
    if initial is None or given is None:
        raise NotFound(f"this site has lost its model of run {run}")
    if now.aggregator is None or now.leader != site:
        return initial, given, ExactMean()
    begun = states.load(run, "begun", now.work.round)
    values_V, counters_C = flatten_model(initial), initial.counters_C
    if begun is not None:
        values_V, counters_C = begun.state.values_D, begun.counters_C
    base = FullModel(GossipState(values_V).whole, counters_C)
    return initial, given, AggregatorMerge(aggregator_for(now.aggregator), base, initial.layout.num_trainable)


def _given(now: Neighbourhood, states: GossipStore) -> LocalModel | None:
    """The site's model as it was before the first attempt; where sites hide theirs, the last mean of several."""
    run, own = now.work.run, states.load(now.work.run)
    if own is not None and now.settings.mixing == "masked":
        return states.load(run, "shared") or replace(own, state=JOINING)
    given = states.load(run, "given", now.work.round)
    if own is not None and given is None:
        states.snapshot(run, "given", now.work.round)
    return given or own
