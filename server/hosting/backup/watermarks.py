"""Watermarks: authenticated records of each run's progress, which the sites store for the server.

A watermark names a run's latest step in the audit log. If a site returns one that the log lacks, the
server's state was rolled back. A MAC under a key derived from the certificate authority's keeps a Byzantine site from
faking a rollback, and stays valid after a restore.
"""

from __future__ import annotations

import hmac
import json
from collections import Counter, defaultdict
from dataclasses import astuple, dataclass

from sqlalchemy import BigInteger, Select, bindparam, cast, func, or_, select

from ....protos.messages import CommitteeRequest, ServerMessage, Watermark
from ...federation import Federation
from ...sessions import LiveSession
from ...storage.audit_log import read_head
from ...storage.database import json_value, matching
from ...storage.database.schema import EVENTS, PARTICIPATIONS, ROUNDS, RUNS
from ...storage.rosters import read_latest_version

_KEY_LABEL = b"foedus/watermark/v1"
_TAG_BYTES = 32
SCAN_ENTRIES = 200_000  # per statement, so that a long audit log cannot exceed the database's timeout


@dataclass(frozen=True, slots=True)
class Progress:
    """The contents of a watermark. Sites keep tokens across upgrades, so a new field goes last and needs a default.

    Attributes:
        round: The highest round that the run had opened.
        seq, digest, unix_seconds: The audit log entry.
        allows_repeats: Whether every securely aggregated update so far allowed another sum from the same model.
        roster_version: The version of the latest roster, or 0.
        extended_after: The last round before the run's latest extension, or 0.
    """

    run: str
    round: int
    seq: int
    digest: str
    unix_seconds: float
    allows_repeats: bool
    roster_version: int
    extended_after: int = 0


class Watermarks:
    """Issues watermarks to the sites, and verifies those that they return."""

    def __init__(self, fed: Federation, authority_key: bytes) -> None:
        self._fed = fed
        self._key = hmac.digest(authority_key.strip(), _KEY_LABEL, "sha256")
        self._scanned = 0  # the last audit log entry that was read
        self._latest: dict[str, int] = {}  # run -> its latest entry
        self._tokens: dict[str, bytes] = {}
        self._held: defaultdict[str, set[bytes]] = defaultdict(set)  # site -> the current tokens that it has
        self._catch_up()

    def read(self, token: bytes) -> Progress | None:
        """Return a token's contents, or None if this federation's server did not issue it."""
        tag, body = token[:_TAG_BYTES], token[_TAG_BYTES:]
        if not hmac.compare_digest(tag, hmac.digest(self._key, body, "sha256")):
            return None
        return Progress(*json.loads(body))

    def is_lost(self, progress: Progress) -> bool:
        """Return whether the audit log lacks the watermark's entry."""
        return not self._fed.runs.store.select(EVENTS, "seq", seq=progress.seq, digest=progress.digest)

    def greet(self, session: LiveSession) -> None:
        """Note the tokens that a connecting site has, and catch up with the audit log."""
        self._catch_up()
        self._held[session.site] = set(session.hello.watermarks)

    def send(self, session: LiveSession, run: str, *, rewind: bool = False) -> None:
        """Send a run's current watermark, unless the site has it."""
        if run not in self._latest:
            return
        if run not in self._tokens:
            self._tokens[run] = self._issue(run)
        token, held = self._tokens[run], self._held[session.site]
        if token not in held:
            held.add(token)
            session.send(Watermark(run, token, rewind))

    def precede(self, session: LiveSession, message: ServerMessage) -> None:
        """Send new watermarks ahead of a message, so that no site sees a round or its model without one."""
        if (work := getattr(message, "work", None)) is not None:
            self._catch_up()
            self.send(session, work.run)
        elif isinstance(message, CommitteeRequest):  # the member will lock the round to its set of uploads
            self._catch_up()

    def _catch_up(self) -> None:
        """Read the new audit log entries.

        A round's watermarks go to all sites that could have been sampled, so that any one of them can report a loss.
        """
        fed, store = self._fed, self._fed.runs.store
        scanned, self._scanned = self._scanned, read_head(store)[0]
        num_round_events: Counter[str] = Counter()
        for start in range(scanned, self._scanned, SCAN_ENTRIES):
            for run, seq, count in store.query(_select_steps, after=start, through=start + SCAN_ENTRIES):
                self._latest[run] = seq
                num_round_events[run] += count
        for run, count in num_round_events.items():
            if (outdated := self._tokens.pop(run, None)) is not None:
                for held in self._held.values():
                    held.discard(outdated)
            round = fed.rounds.last(run) if count else None
            for session in filter(None, map(fed.sessions.get, round.available if round else ())):
                self.send(session, run)

    def _issue(self, run: str) -> bytes:
        store, round = self._fed.runs.store, self._fed.rounds.last(run)
        (event,) = store.select(EVENTS, "seq", "digest", "unix_seconds", seq=self._latest[run])
        is_secure = round is not None and round.mode.hides_updates
        allows_repeats = is_secure and bool(store.query(_select_consent, run=run)[0][0])
        roster_version = read_latest_version(store)
        number, extended_after = round.number if round else 0, self._fed.runs.find(run).extended_after
        entry = event["seq"], event["digest"], event["unix_seconds"]
        progress = Progress(run, number, *entry, allows_repeats, roster_version, extended_after)
        body = json.dumps(astuple(progress)).encode()
        return hmac.digest(self._key, body, "sha256") + body


def _select_consent() -> Select[int]:
    uploads = matching(PARTICIPATIONS, "run", phase="train") & PARTICIPATIONS.c.sha256.is_not(None)
    return select(func.min(PARTICIPATIONS.c.allows_repeats)).where(uploads)


def _select_steps() -> Select[str, int, int]:
    """Return a query for each run's last step in a range of entries, and its number of round events there.

    The steps of a run are its round events and its masked uploads, which a site cannot repeat once it has acknowledged.
    A stop is one too, since sites then discard the open round, except where it would only cost a round of central DP.
    """
    event, plan = EVENTS.c, RUNS.c.plan_json
    run, number = json_value(event.fields, "run"), cast(json_value(event.fields, "round"), BigInteger)
    is_round_event = func.substr(event.name, 1, 5) == "round"
    protection = select(ROUNDS.c.protection).where(matching(ROUNDS, run=run, number=number)).scalar_subquery()
    is_upload = (event.name == "work_accepted") & (json_value(event.fields, "phase") == "train")
    discards = (json_value(plan, "protection") != "none") | (
        func.coalesce(json_value(plan, "privacy", "unit"), "") != "site"
    )
    is_stop = (event.name == "run_stopped") & select(1).where(RUNS.c.id == run, discards).exists()
    return (
        select(run, func.max(event.seq), func.count().filter(is_round_event))
        .where(event.seq > bindparam("after"), event.seq <= bindparam("through"))
        .where(or_(is_round_event, is_upload & (protection != "none"), is_stop))
        .group_by(run)
        .order_by(func.max(event.seq))
    )
