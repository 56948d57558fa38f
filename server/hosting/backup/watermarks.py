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

from ....protos.messages import CommitteeRequest, ServerMessage, Watermark
from ...federation import Federation
from ...sessions import LiveSession
from ...storage.audit_log import read_head

_KEY_LABEL = b"foedus/watermark/v1"
_TAG_BYTES = 32
SCAN_ENTRIES = 200_000  # per statement, so that a long audit log cannot exceed the database's timeout
# The steps of a run are its round events and its masked uploads, which a site cannot repeat once it has acknowledged.
# A stop is one too, since sites then discard the open round, except where it would only cost a round of central DP.
_NEW_EVENTS = """
    SELECT json_extract(fields, '$.run'), max(seq), count(*) FILTER (WHERE substr(name, 1, 5) = 'round') FROM events
    WHERE seq > ? AND seq <= ? AND (substr(name, 1, 5) = 'round'
        OR name = 'work_accepted' AND json_extract(fields, '$.phase') = 'train'
        AND (SELECT protection FROM rounds WHERE run = json_extract(fields, '$.run')
            AND number = CAST(json_extract(fields, '$.round') AS BIGINT)) <> 'none'
        OR name = 'run_stopped' AND (SELECT json_extract(plan_json, '$.protection') <> 'none'
            OR coalesce(json_extract(plan_json, '$.privacy.unit'), '') <> 'site'
            FROM runs WHERE id = json_extract(fields, '$.run')))
    GROUP BY 1 ORDER BY 2
"""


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
        sql = "SELECT 1 FROM events WHERE seq = ? AND digest = ?"
        return not self._fed.runs.store.query(sql, progress.seq, progress.digest)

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
            for run, seq, count in store.query(_NEW_EVENTS, start, start + SCAN_ENTRIES):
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
        (event,) = store.query("SELECT seq, digest, unix_seconds FROM events WHERE seq = ?", self._latest[run])
        sql = "SELECT min(allows_repeats) FROM participations WHERE run = ? AND phase = 'train' AND sha256 IS NOT NULL"
        allows_repeats = round is not None and round.mode.hides_updates and bool(store.query(sql, run)[0][0])
        roster_version = store.query("SELECT coalesce(max(version), 0) FROM rosters")[0][0]
        number, extended_after = round.number if round else 0, self._fed.runs.find(run).extended_after
        entry = event["seq"], event["digest"], event["unix_seconds"]
        progress = Progress(run, number, *entry, allows_repeats, roster_version, extended_after)
        body = json.dumps(astuple(progress)).encode()
        return hmac.digest(self._key, body, "sha256") + body
