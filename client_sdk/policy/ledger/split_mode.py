"""Settle, recover and declare a site's split mode. See ``docs/design/ledger.md``."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ....errors import Corrupt, StoreError
from ...config import LedgerSettings
from .chain import Chain
from .entries import Charge, Entry, Use
from .record_key import LOST, OPEN, SETTLED, RecordKey, SplitMode, derive_secret, read_record_key, write_record_key
from .summary import LedgerSummary


def uses_split(uses: Iterable[Use]) -> bool:
    """Return whether any use has read a training set or a held-out set."""
    return any(use.purpose != "answer" for use in uses)


def resolve_key(key: RecordKey, entries: Sequence[Entry]) -> RecordKey:
    """Return the key with the mode that applies to a ledger. It stays ``OPEN`` only if no split has been used."""
    if key.revision != OPEN:
        return key
    if not uses_split(entry.use for entry in entries if isinstance(entry, Charge)):
        return replace(key, splits="public")
    return replace(key, revision=LOST if key.splits == "unknown" else SETTLED)


def read_current_key(chain: Chain) -> RecordKey:
    """Return the result of ``resolve_key`` for a ledger, without storing it."""
    folder = chain.path.parent
    key = read_record_key(folder)
    if key.revision != OPEN or not chain.path.exists():
        return resolve_key(key, ())
    with suppress(Corrupt, StoreError), chain.held(check_counter=False) as entries:
        return resolve_key(read_record_key(folder), entries)  # another home may have settled it meanwhile
    return key  # a site starts with a damaged ledger, but does no work


def read_split_secret(home: Path, place: LedgerSettings) -> bytes:
    """Return the argument of ``use_split_secret`` for a site. Raises like ``read_record_key``."""
    return read_current_key(Chain(home / place.folder / "ledger", home / place.counter)).split_secret


def require_mode(key: RecordKey) -> None:
    """Raise ``Corrupt`` if the administrator has to declare the mode."""
    if key.splits == "unknown":
        raise Corrupt(
            "the site no longer knows how it has split its records: restore its records.key, or run 'foedus ledger "
            "recover --splits secret' there if it first used its data under release 0.4.0, and otherwise "
            "'--splits public'"
        )


def settle_mode(folder: Path, entries: Sequence[Entry]) -> None:
    """Store the mode before a split is charged, while holding the ledger. Raises like ``require_mode``."""
    key = resolve_key(read_record_key(folder), entries)
    require_mode(key)
    write_record_key(folder, replace(key, revision=max(key.revision, SETTLED)))


def recover_key(key: RecordKey, summary: LedgerSummary) -> RecordKey:
    """Merge a site's stored key with the state that its server keeps."""
    sealed = summary.record_key
    if sealed is not None and sealed.revision >= SETTLED:
        if sealed.revision == key.revision and sealed.split_secret != key.split_secret:  # both modes have been used
            return replace(sealed if sealed.split_secret else key, splits="unknown", revision=key.revision + 1)
        return sealed if sealed.revision > key.revision else key
    omits_uses = sealed is None and sum(map(len, summary.rounds.values())) < summary.num_charges
    if key.revision != OPEN or not (omits_uses or uses_split(summary.rounds)):
        return key
    if key.splits == "secret":  # the file of release 0.4.0 has survived
        return replace(key, revision=SETTLED)
    return replace(key, splits="unknown", revision=LOST)


def doubt_key(key: RecordKey, entries: Sequence[Entry], *, has_new_identity: bool) -> RecordKey:
    """Return the key of a site that has lost charges for good. It cannot count as new if they may have had a secret."""
    if resolve_key(key, entries).revision != OPEN:
        return key
    if key.splits == "secret":
        return replace(key, splits="unknown", revision=SETTLED)  # a declaration keeps this secret
    if has_new_identity:  # any secret was lost with the old TLS key, so there is nothing to choose
        return key
    return replace(key, splits="unknown", revision=LOST)


def declare_mode(chain: Chain, site_key: Path, splits: SplitMode, unix_seconds: float) -> None:
    """Store the administrator's choice. Its revision is the time, so that it also outranks states yet to be seen."""
    with chain.held(check_counter=False):
        key = read_record_key(chain.path.parent)
        secret = key.secret
        if key.revision < SETTLED and key.splits != "secret":  # another home may have replaced the lost file
            secret = derive_secret(site_key)
        write_record_key(chain.path.parent, RecordKey(secret, splits, max(int(unix_seconds), key.revision + 1)))
