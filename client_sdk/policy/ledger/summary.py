"""A summary of a privacy ledger that fits a fixed size, and the charges that a ledger lacks compared with one."""

from __future__ import annotations

import json
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

from ....errors import Corrupt
from .entries import Charge, Entry, Recovered, Use, format_entry, parse_entry
from .record_key import RecordKey, format_key, parse_key

FORMAT = 1
NUM_RECENT = 128  # entries whose hashes are listed, to tell where a ledger has forked
NUM_MERGED = 256
SHORT_HASH = 12  # hex digits
MAX_ROWS = 2048  # more than can fit, so that the time to encode is bounded too


@dataclass(frozen=True, slots=True, kw_only=True)
class LedgerSummary:
    """A ledger's charges and its position.

    Attributes:
        num_entries, num_charges: The length of the whole ledger.
        head: Its last hash; empty without entries.
        recent: The beginnings of its last hashes.
        merged: The same for other ledgers whose charges it has recovered.
        open_charges: How often each open charge has been reused, by position.
        rounds: The rounds of each use, whose own round and session are blank. The use charged last comes last.
        record_key: The site's ``records.key``; None if the state has none.
    """

    num_entries: int
    num_charges: int
    head: str
    recent: tuple[str, ...]
    merged: tuple[str, ...]
    open_charges: Mapping[int, int]
    rounds: Mapping[Use, Sequence[int]]
    record_key: RecordKey | None = None


@dataclass(frozen=True, slots=True)
class Gap:
    """The ``uses`` that a ledger lacks. Unless ``is_complete``, it also lacks some that the summary had no room for."""

    uses: tuple[Use, ...]
    is_complete: bool


def summarise(entries: Sequence[Entry], hashes: Sequence[str], open_charges: Mapping[int, int]) -> LedgerSummary:
    """Return the summary of a ledger."""
    rounds = _group_rounds(entry.use for entry in entries if isinstance(entry, Charge))
    merged = [digest for entry in entries if isinstance(entry, Recovered) for digest in entry.merged.split()]
    return LedgerSummary(
        num_entries=len(entries),
        num_charges=sum(map(len, rounds.values())),
        head="".join(hashes[-1:]),
        recent=tuple(digest[:SHORT_HASH] for digest in hashes[-NUM_RECENT:]),
        merged=tuple(dict.fromkeys(merged))[-NUM_MERGED:],
        open_charges=open_charges,
        rounds=rounds,
    )


def find_gap(summary: LedgerSummary, entries: Sequence[Entry], hashes: Sequence[str]) -> Gap:
    """Return the charges of a summarised ledger that these entries lack.

    If the ledgers have forked, each may have charged the same round. A charge made here after the fork therefore
    stands for none in the summary. A recovered one does, so that an old summary cannot be charged twice.
    """
    shared = max(0, summary.num_entries - len(summary.recent))  # an earlier fork cannot be seen
    covered = {*summary.recent, *summary.merged}
    for number, digest in enumerate(hashes, 1):
        if digest[:SHORT_HASH] in covered:
            shared = max(shared, number)
    known = [
        entry.use
        for index, entry in enumerate(entries)
        if isinstance(entry, Charge) and (index < shared or entry.recovered)
    ]
    known_rounds, missing = _group_rounds(known), []
    for use, rounds in summary.rounds.items():
        lacking = Counter(rounds) - Counter(known_rounds.get(use, ()))
        missing += [replace(use, round=round) for round in lacking.elements()]
    runs = {run: number for number, run in enumerate(dict.fromkeys(use.run for use in missing))}
    missing.sort(key=lambda use: (runs[use.run], use.round))
    return Gap(tuple(missing), len(known) + len(missing) >= summary.num_charges)


def list_foreign_hashes(summary: LedgerSummary, hashes: Sequence[str]) -> list[str]:
    """Return the short hashes that a summary covers and a ledger lacks."""
    own = {digest[:SHORT_HASH] for digest in hashes}
    return [digest for digest in (*summary.merged, *summary.recent) if digest not in own]


def encode_summary(summary: LedgerSummary, num_bytes: int) -> bytes:
    """Encode a summary in exactly ``num_bytes``, without the oldest uses and runs if there is no room for them."""
    rows = [
        [format_entry(_wrap(use)), [after - before for before, after in pairwise([0, *rounds])]]
        for use, rounds in list(summary.rounds.items())[-MAX_ROWS:]
    ]
    fields = {
        "format": FORMAT,
        "num_entries": summary.num_entries,
        "num_charges": summary.num_charges,
        "head": summary.head,
        "recent": summary.recent,
        "merged": summary.merged,
        "open_charges": list(summary.open_charges.items()),
    }
    all_runs = [use.run for use in summary.rounds]
    while True:
        if summary.record_key is not None:
            omitted = set(all_runs) - set(all_runs[len(all_runs) - len(rows) :])
            runs = tuple(run for run in summary.record_key.secret_runs if run not in omitted)
            fields["record_key"] = format_key(replace(summary.record_key, secret_runs=runs))
        content = zlib.compress(json.dumps(fields | {"rows": rows}).encode())
        if len(content) <= num_bytes:
            return content.ljust(num_bytes, b"\0")
        del rows[: len(rows) - len(rows) * num_bytes * 9 // (len(content) * 10)]


def decode_summary(content: bytes) -> LedgerSummary:
    """Decode the output of ``encode_summary``, or raise ``Corrupt`` if a newer release wrote it."""
    fields = json.loads(zlib.decompressobj().decompress(content))
    if fields["format"] != FORMAT:
        raise Corrupt("a newer foedus wrote the ledger state that the server keeps for this site", hint="upgrade")
    rounds = {}
    for text, steps in fields["rows"]:
        charge = parse_entry(text)
        assert isinstance(charge, Charge)  # noqa: S101  (see ``_wrap``)
        rounds[charge.use] = list(accumulate(steps))
    return LedgerSummary(
        num_entries=fields["num_entries"],
        num_charges=fields["num_charges"],
        head=fields["head"],
        recent=tuple(fields["recent"]),
        merged=tuple(fields["merged"]),
        open_charges=dict(fields["open_charges"]),
        record_key=parse_key(fields.get("record_key", "")),
        rounds=rounds,
    )


def _group_rounds(uses: Iterable[Use]) -> dict[Use, list[int]]:
    grouped: dict[Use, list[int]] = {}
    for use in uses:
        key = replace(use, round=0, session="")
        grouped[key] = grouped.pop(key, [])  # moves the use to the end
        grouped[key].append(use.round)
    return grouped


def _wrap(use: Use) -> Charge:
    """Return a charge that carries a use, so that uses have one encoding."""
    return Charge(use=use, delta=0.0, epsilon=None, accountant="", software="", unix_seconds=0.0)
