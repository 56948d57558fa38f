"""A site's merge ledger: what it has handed to other sites, merged and adopted, each line signed and on the disk.

Merge ledgers in anybody's hands: read as they are, and left so.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...core.clock import Clock
from ...core.inputs import MAX_EXPORT_BYTES, read_bytes
from ...core.logs import log_event
from ...errors import ConfigError, Corrupt, ProtocolError, StaleRound
from ...privacy.merges.entries import (
    AdoptAction,
    Entry,
    Kind,
    MergeAction,
    MergeInput,
    Receipt,
    Seal,
    SendAction,
    hash_action,
    inputs_root,
    read_entry,
    read_seal,
    sign_seal,
    to_canonical_json,
)
from ...privacy.merges.ledger import Ledger
from ..storage.hash_chain import ChainedFile, read_valid_prefix

log = logging.getLogger(__name__)


HINT: Final = "other sites may hold what it said before: keep the file for them, and submit the run again"


@dataclass(frozen=True, slots=True)
class MergeLedger:
    """One site's ledger of one run.

    Its methods may run in any thread, and are durable when they return. Each may be repeated after a restart: what is
    in the ledger is not entered again. All but ``head`` raise

    - ``StaleRound``: the ledger knows of a later round, or of a later attempt at this one, or of other models that were
      handed over in it;
    - ``Corrupt`` and ``StoreError``: it was changed, or cannot be written.

    Args:
        file: of one run.
        key: with which the site signs.
    """

    file: ChainedFile[Entry]
    federation: str
    run: str
    site: str
    key: Ed25519PrivateKey = field(repr=False)
    clock: Clock

    def record_sent(self, round: int, parcels: Mapping[str, str], attempt: int = 1) -> None:
        """Enter what is about to leave: the SHA-256 of each receiver's parcel."""
        self._enter(SendAction(round=round, attempt=attempt, parcels=tuple(sorted(parcels.items()))))

    def attempts(self, round: int) -> frozenset[int]:
        """The attempts at a round in which the site has handed anything over."""
        with self.file.lock():
            given = [entry.deed for entry in self.file.entries if isinstance(entry.deed, SendAction)]
        return frozenset(one.attempt for one in given if one.round == round and one.parcels)

    def record_merge(
        self,
        round: int,
        kind: Kind,
        rule: str,
        inputs: Iterable[MergeInput],
        output: str,
        heads: Mapping[str, bytes],
        attempt: int = 1,
    ) -> Entry:
        """Enter a model made of others'.

        Args:
            output: the SHA-256 under which it is known.
            heads: with which the inputs' sites' ledgers ended, as these said; what is no seal of theirs is left out.
        """
        ordered = tuple(sorted(inputs, key=lambda one: one.site))
        deed = MergeAction(
            round=round,
            attempt=attempt,
            kind=kind,
            rule=rule,
            output=output,
            num_inputs=len(ordered),
            inputs_root=inputs_root(ordered),
        )
        return self._enter(deed, ordered, tuple(self._heads(heads)))

    def adopt(self, receipt: Receipt, leader: str, leader_key: bytes, output: str) -> None:
        """Countersign what a leader has made of this site's model and others', before it takes the place of its own.

        Args:
            output: the SHA-256 of what came from the leader.

        Raises:
            ProtocolError: that is not what the leader has signed, or this site's model is not in it.
        """
        seal, merged, mine = receipt.seal, receipt.merged, receipt.input
        of_leader = (self.federation, self.run, leader, leader_key.hex())
        if not receipt.genuine or (seal.federation, seal.run, seal.site, seal.key) != of_leader:
            raise ProtocolError(f"what came as the merge of round {merged.round} is not signed by its leader {leader}")
        if merged.output != output:
            raise ProtocolError(f"{leader} has signed model {merged.output[:12]}…, and sent {output[:12]}…")
        with self.file.lock():
            given = [entry.deed for entry in self.file.entries if isinstance(entry.deed, SendAction)]
        parcels = [one.parcels for one in given if (one.round, one.attempt) == (merged.round, merged.attempt)]
        if mine.site != self.site or not any((leader, mine.sha256) in some for some in parcels):
            raise ProtocolError(f"the merge that {leader} made in round {merged.round} does not hold this site's model")
        self._enter(AdoptAction(receipt=receipt))

    def head(self) -> bytes:
        """The seal of the last entry, for those to whom a model goes: they are witnesses of all that is before it."""
        with self.file.lock():
            return to_canonical_json(self.file.entries[-1].seal) if self.file.entries else b""

    def _enter(
        self,
        deed: SendAction | MergeAction | AdoptAction,
        inputs: tuple[MergeInput, ...] = (),
        heads: tuple[Seal, ...] = (),
    ) -> Entry:
        with self.file.lock():
            asked, deeds = (deed.round, deed.attempt), [entry.deed for entry in self.file.entries]
            last = (deeds[-1].round, deeds[-1].attempt) if deeds else asked
            if last > asked:
                seen, now = (f"attempt {attempt} at round {round}" for round, attempt in (asked, last))
                raise StaleRound(f"{seen} of run {self.run} is over: this site has gone on to {now}")
            if deed in deeds:
                return self.file.entries[deeds.index(deed)]
            if isinstance(deed, SendAction) and any(
                isinstance(one, SendAction) and (one.round, one.attempt) == asked for one in deeds
            ):
                # Of two models under the same masks whoever has both knows the difference.
                raise StaleRound(f"in round {deed.round} of run {self.run} this site has handed over something else")
            seal = Seal(
                federation=self.federation,
                run=self.run,
                site=self.site,
                key=self.key.public_key().public_bytes_raw().hex(),
                number=len(self.file.entries) + 1,
                previous=self.file.last.hex(),
                deed_sha256=hash_action(deed),
                unix_seconds=self.clock.now(),
            )
            entry = Entry(seal=sign_seal(self.key, seal), deed=deed, inputs=inputs, heads=heads)
            self.file.append(to_canonical_json(entry))
            return entry

    def _heads(self, heads: Mapping[str, bytes]) -> Iterator[Seal]:
        for site, text in sorted(heads.items()):
            with suppress(Corrupt):
                seal = read_seal(text)
                if seal.genuine and (seal.federation, seal.run, seal.site) == (self.federation, self.run, site):
                    yield seal
                    continue
            if text:  # before its first entry a ledger has no head
                log_event(log, "seal_refused", logging.WARNING, run=self.run, site=site)


def open_merge_ledger(
    folder: Path, federation: str, run: str, site: str, key: Ed25519PrivateKey, clock: Clock
) -> MergeLedger:
    """The ledger of a run, in the folder of all; it is made with its first entry."""
    return MergeLedger(ChainedFile(folder / run, read_entry, HINT), federation, run, site, key, clock)


def read_ledger(path: Path) -> Ledger:
    """A ledger up to the first line that does not follow from those before; whose it is, and whether true, is not said.

    What follows the last whole line was cut off in writing, and is no part of it.

    Raises:
        ConfigError: the file cannot be read, is too large, or has no first entry.
        Corrupt: a line that does follow is no entry.
    """
    *lines, _cut_off = read_bytes(path, MAX_EXPORT_BYTES).split(b"\n")
    followed = read_valid_prefix(lines)
    if not followed:
        raise ConfigError(
            f"{path} does not begin as a merge ledger does", hint="a site keeps one of each gossip run: HOME/merges/RUN"
        )
    try:
        entries = tuple(read_entry(text) for text, _ in followed)
    except Corrupt as error:
        raise Corrupt(f"{path}: {error}", hint=error.hint) from None
    return Ledger(entries, tuple(digest.hex() for _, digest in followed), whole=len(followed) == len(lines))
