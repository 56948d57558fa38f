"""The ledger's entries, as values and as JSON."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import Any, Literal, TypeAlias

from ...errors import Corrupt
from ...privacy.events import Event, event_from_dict, event_to_dict

Purpose: TypeAlias = Literal["training", "evaluation", "sum", "answer"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Use:
    """What a dataset is used for.

    Attributes:
        dataset: the account: data derived from others share theirs.
        purpose: an update, metrics, the secure sum that an update without noise of its own is in, or an answer about
            records.
        federation, run, round: for which work.
        events: what happens to the data; none where that hangs on the secure sum, which is a use of its own.
        code_sha256: the task's.
        session: of the secure sum, in hex: it is one use, however often its words are sent.
        split: the digest of the held-out set, if it was found to share no record with the training set.
    """

    dataset: str
    purpose: Purpose
    federation: str
    run: str
    round: int
    events: tuple[Event, ...]
    code_sha256: str = ""
    session: str = ""
    split: str = ""

    @property
    def work(self) -> tuple[str, str, int]:
        """Federation, run and round."""
        return self.federation, self.run, self.round


@dataclass(frozen=True, slots=True, kw_only=True)
class Charge:
    """A use that was paid for before the data were looked at, whatever became of it.

    Attributes:
        delta: with which ``epsilon`` was found.
        epsilon: the ε of the records that this use reads, over all uses up to it; None if none holds.
        accountant: by which.
        software: that has found it, with versions.
    """

    use: Use
    delta: float
    epsilon: float | None
    accountant: str
    software: str
    unix_seconds: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Released:
    """The update with this SHA-256 may leave for the last charge of its round; as often as it must be sent."""

    federation: str
    run: str
    round: int
    sha256: str
    unix_seconds: float

    @property
    def work(self) -> tuple[str, str, int]:
        """Federation, run and round."""
        return self.federation, self.run, self.round


Entry: TypeAlias = Charge | Released


def format_entry(entry: Entry) -> str:
    """An entry as JSON without line breaks, the same for equal entries."""
    return json.dumps(entry_fields(entry), sort_keys=True, separators=(",", ":"), allow_nan=False)


def entry_fields(entry: Entry) -> dict[str, Any]:
    """An entry as what JSON can hold."""
    found: dict[str, Any] = {"entry": type(entry).__name__, **asdict(entry)}
    if isinstance(entry, Charge):
        found["use"]["events"] = [event_to_dict(event) for event in entry.use.events]
        if not entry.use.split:  # entries without the field must keep their bytes, which are hashed
            del found["use"]["split"]
    return found


def parse_entry(text: str | bytes) -> Entry:
    """What ``line`` wrote.

    Raises:
        Corrupt: it is no entry that this foedus knows.
    """
    try:
        found = json.loads(text)
        if found.pop("entry") == Released.__name__:
            return Released(**found)
        use = found.pop("use")
        events = tuple(event_from_dict(event) for event in use.pop("events"))
        return Charge(use=Use(events=events, **use), **found)
    except (ValueError, KeyError, TypeError) as error:
        raise Corrupt(f"a line of the ledger is no entry: {text[:80]!r}", hint="a newer foedus wrote it") from error
