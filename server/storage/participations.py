"""Storage of participations: the status (``verdict``) of each site in each phase of a round.

The module-level functions run inside the caller's transaction.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType

from ...core.clock import Clock
from ...errors import InvalidUpdate, Objection
from ...protos.messages import CountedUpdate, Phase, UploadHeader, Work
from .audit_log import append_event
from .database import Connection, Store
from .records import (
    EXCLUDED,
    Participation,
    UpdateScore,
    Verdict,
    format_objections_json,
    name_responder,
    participation_from,
)

_NONE: Mapping[str, int] = MappingProxyType({})


@dataclass(frozen=True, slots=True)
class ParticipationRecords:
    """Database access for participations. They are cached row by row, under their primary keys."""

    store: Store
    clock: Clock

    def in_phase(self, run: str, round: int, phase: Phase) -> list[Participation]:
        """Return the participations in a phase of a round, sorted by site name."""
        rows = self.store.query(
            "SELECT * FROM participations WHERE run = ? AND round = ? AND phase = ? ORDER BY site", run, round, phase
        )
        parts = [participation_from(row) for row in rows]
        self.store.cache.put("participations", {(run, round, phase, part.site): part for part in parts})
        return parts

    def num_asked(self, work: Work) -> int:
        """Return the number of sites assigned to ``work``."""
        sql = "SELECT count(*) FROM participations WHERE run = ? AND round = ? AND phase = ?"
        (row,) = self.store.query(sql, work.run, work.round, work.phase)
        return int(row[0])

    def list_since(
        self, first: Work, *, site: str | None = None, verdict: Verdict | None = None, combined_in: int | None = None
    ) -> list[tuple[int, Participation]]:
        """Return (round, participation) for the phase of ``first`` from its round on, sorted by round and site.

        Each keyword argument filters on the field of the same name.
        """
        conditions = {"run = ?": first.run, "round >= ?": first.round, "phase = ?": first.phase}
        filters = {"site = ?": site, "verdict = ?": verdict, "combined_in = ?": combined_in}
        conditions |= {condition: value for condition, value in filters.items() if value is not None}
        sql = f"SELECT * FROM participations WHERE {' AND '.join(conditions)} ORDER BY round, site"  # noqa: S608
        return [(row["round"], participation_from(row)) for row in self.store.query(sql, *conditions.values())]

    def last_asked(self, first: Work) -> dict[str, tuple[int, int]]:
        """Return the round and logical clock of each site's latest assignment, from ``first`` on and in its phase."""
        rows = self.store.query(
            "SELECT site, round, (SELECT clock FROM participations WHERE run = ?1 AND round = latest.round "
            "AND phase = ?3 AND site = latest.site) AS clock FROM (SELECT site, max(round) AS round "
            "FROM participations WHERE run = ?1 AND round >= ?2 AND phase = ?3 GROUP BY site) AS latest ORDER BY site",
            first.run,
            first.round,
            first.phase,
        )
        return {row["site"]: (row["round"], row["clock"]) for row in rows}

    def last_scores(self, run: str, before: int) -> dict[str, float]:
        """Return each site's latest score from the aggregation rule, in the rounds before ``before``."""
        rows = self.store.query(
            "SELECT site, (SELECT score FROM participations WHERE run = ?1 AND round = latest.round "
            "AND phase = 'train' AND site = latest.site) AS score FROM (SELECT site, max(round) AS round "
            "FROM participations WHERE run = ?1 AND round < ?2 AND phase = 'train' AND score IS NOT NULL "
            "GROUP BY site) AS latest",
            run,
            before,
        )
        return {row["site"]: row["score"] for row in rows}

    def find(self, work: Work, site: str) -> Participation | None:
        """Return a site's participation in ``work``, or None if it was not assigned."""
        key = work.run, work.round, work.phase, site

        def load() -> Participation | None:
            sql = "SELECT * FROM participations WHERE run = ? AND round = ? AND phase = ? AND site = ?"
            return next(map(participation_from, self.store.query(sql, *key)), None)

        return self.store.cache.get("participations", key, load)

    def find_counted(self, run: str, site: str) -> CountedUpdate:
        """Return a site's last update that entered a committed round."""

        def load() -> dict[str, CountedUpdate]:
            rows = self.store.query("SELECT site, round, model_sha256 FROM counted_updates WHERE run = ?", run)
            return {row["site"]: CountedUpdate(row["round"], row["model_sha256"]) for row in rows}

        return self.store.cache.get("counted_updates", run, load).get(site) or CountedUpdate()

    def map_counted_rounds(self, run: str) -> dict[str, int]:
        """Return the last round that has counted an update of each site."""
        rows = self.store.query("SELECT site, counted_in FROM counted_updates WHERE run = ? ORDER BY site", run)
        return {row["site"]: row["counted_in"] for row in rows}

    def has_participated(self, run: str, site: str) -> bool:
        """Return whether a site has had any assignment in a run."""
        sql = "SELECT 1 FROM participations WHERE run = ? AND site = ? LIMIT 1"  # scans the run, so it comes second
        return bool(self.find_counted(run, site).round or self.store.query(sql, run, site))

    def has_contributed(self, run: str, site: str) -> bool:
        """Return whether a site has sent a valid update in a run, even one that the aggregation rule excluded."""
        query = "SELECT 1 FROM participations WHERE run = ? AND site = ? AND phase = 'train' "
        return bool(
            self.store.query(
                f"{query} AND (verdict = 'accepted' OR (verdict = 'rejected' AND code = ?)) LIMIT 1",
                run,
                site,
                EXCLUDED,
            )
        )

    def count_valid(self, run: str) -> tuple[dict[str, int], dict[str, int]]:
        """Return each site's number of valid updates in a run, and how many of them the aggregation rule excluded."""
        rows = self.store.query(
            "SELECT site, count(*), count(CASE WHEN code = ?2 THEN 1 END) FROM participations "
            "WHERE run = ?1 AND phase = 'train' AND (verdict = 'accepted' OR code = ?2) GROUP BY site",
            run,
            EXCLUDED,
        )
        return {row[0]: row[1] for row in rows}, {row[0]: row[2] for row in rows}

    def list_invalid(self, run: str, number: int) -> list[str]:
        """Return the sites that sent an invalid update between the close of the previous round and of this one."""
        rows = self.store.query(
            "SELECT DISTINCT site FROM participations WHERE run = ? AND combined_in = ? AND phase = 'train' "
            "AND verdict = 'rejected' AND code = ? ORDER BY site",
            run,
            number,
            InvalidUpdate.__name__,
        )
        return [row["site"] for row in rows]

    def list_contributors(self, run: str, rounds: range) -> set[str]:
        """Return the sites with an accepted update in a range of consecutive rounds."""
        rows = self.store.query(
            "SELECT DISTINCT site FROM participations WHERE run = ? AND round >= ? AND round < ? AND phase = 'train' "
            "AND verdict = 'accepted'",
            run,
            rounds.start,
            rounds.stop,
        )
        return {row["site"] for row in rows}

    def find_masked_cohorts(self, base_sha256: str, *, except_run: str) -> dict[Work, set[str]]:
        """Return the sites in each secure aggregate of a model that may have been unmasked, oldest first.

        An attempt that failed, or that still awaits an update, has not been unmasked. A round that was lost in a
        restore may have been, and counts even in ``except_run``. So does a round that lost its committee, once its
        updates were shared.
        """
        rows = self.store.query(
            "SELECT r.run, r.number, p.site FROM rounds r "
            "JOIN participations p ON p.run = r.run AND p.round = r.number "
            "WHERE r.base_sha256 = ? AND r.protection NOT IN ('none', 'homomorphic') AND p.phase = 'train' "
            "AND (r.run != ? OR r.state = 'lost' OR r.state = 'spent' AND r.protection = 'committee') "
            "AND (p.summed = 1 OR p.verdict = 'accepted' AND NOT (r.state = 'spent' AND r.protection = 'committee')) "
            "AND (r.state != 'collecting' OR r.reason = '' AND NOT EXISTS ("
            "SELECT 1 FROM participations WHERE run = r.run AND round = r.number AND phase = 'train' "
            "AND verdict = 'asked')) ORDER BY r.started, r.run, r.number",
            base_sha256,
            except_run,
        )
        cohorts: dict[Work, set[str]] = {}
        for row in rows:
            cohorts.setdefault(Work(row["run"], row["number"], Phase.TRAIN), set()).add(row["site"])
        return cohorts

    def find_allowing_repeats(self, work: Work) -> set[str]:
        """Return the sites whose upload allowed other cohorts to start from the same model."""
        sql = "SELECT site FROM participations WHERE run = ? AND round = ? AND phase = ? AND allows_repeats = 1"
        return {row["site"] for row in self.store.query(sql, work.run, work.round, work.phase)}

    def settle(
        self,
        work: Work,
        site: str,
        verdict: Verdict,
        *,
        code: str = "",
        reason: str = "",
        num_examples: int = 0,
        metrics: Mapping[str, float] | None = None,
        sha256: str | None = None,
        seal: str = "",
        upload: UploadHeader | None = None,
        contribution: bytes | None = None,
        counts: str = "",
        privacy_json: str = "",
        objections: Sequence[Objection] = (),
    ) -> None:
        """Record and audit the result of a site's assignment. A late update overwrites the status "absent".

        In a gossip run, ``sha256`` is the digest of the site's model and ``seal`` the signed head of its merge ledger.
        In a committee round, ``contribution`` is the upload's signed header.
        """
        if upload is not None:
            num_examples, metrics, sha256 = upload.num_examples, upload.metrics, upload.sha256
        with self.store.transaction(f"recording {site} in {work}") as db:
            db.execute(
                "UPDATE participations SET verdict = ?, code = ?, reason = ?, num_examples = ?, num_steps = ?, "
                "sha256 = ?, metrics = ?, seal = ?, contribution = ?, counts = ?, privacy_json = ?, objections = ?, "
                "allows_repeats = coalesce(?, allows_repeats) "
                "WHERE run = ? AND round = ? AND phase = ? AND site = ?",
                (
                    verdict,
                    code,
                    reason,
                    num_examples,
                    upload.num_steps if upload else 0,
                    sha256,
                    json.dumps(dict(metrics or {})),
                    seal,
                    contribution,
                    counts,
                    privacy_json,
                    format_objections_json(objections),
                    upload.allows_repeats if upload else None,
                    work.run,
                    work.round,
                    work.phase,
                    site,
                ),
                only=(work.run, work.round, work.phase, site),
            )
            append_event(
                db,
                self.clock.now(),
                f"work_{verdict}",
                {"run": work.run, "round": work.round, "phase": work.phase, "site": site, "code": code}
                | name_responder(site, verdict),
            )


def ask(db: Connection, work: Work, cohort: Iterable[str], clocks: Mapping[str, int] = _NONE) -> None:
    """Assign ``work`` to a cohort, leaving existing participations unchanged."""
    db.executemany(
        "INSERT INTO participations "
        "(run, round, phase, site, verdict, code, reason, num_examples, num_steps, metrics, clock) "
        "VALUES (?, ?, ?, ?, 'asked', '', '', 0, 0, '{}', ?) ON CONFLICT DO NOTHING",
        [(work.run, work.round, work.phase, site, clocks.get(site, 0)) for site in cohort],
    )


def mark_absent(db: Connection, work: Work, absent: Mapping[str, str], code: str = "") -> None:
    """Mark sites absent, each with its reason, unless they have already responded."""
    db.executemany(
        "UPDATE participations SET verdict = 'absent', code = ?, reason = ? "
        "WHERE run = ? AND round = ? AND phase = ? AND site = ? AND verdict = 'asked'",
        [(code, reason, work.run, work.round, work.phase, site) for site, reason in absent.items()],
    )


def mark_rejected(db: Connection, work: Work, code: str, rejected: Mapping[str, str]) -> None:
    """Reject the responses of these sites, each with its reason."""
    db.executemany(
        "UPDATE participations SET verdict = 'rejected', code = ?, reason = ? "
        "WHERE run = ? AND round = ? AND phase = ? AND site = ?",
        [(code, reason, work.run, work.round, work.phase, site) for site, reason in rejected.items()],
    )


def mark_combined(
    db: Connection, run: str, number: int, updates: Iterable[tuple[int, str]], phase: Phase = Phase.TRAIN
) -> None:
    """Record that round ``number`` aggregates these buffered updates, given as (round of assignment, site)."""
    db.executemany(
        "UPDATE participations SET combined_in = ? WHERE run = ? AND round = ? AND phase = ? AND site = ?",
        [(number, run, origin, phase, site) for origin, site in updates],
    )


def mark_invalid(db: Connection, run: str, number: int) -> None:
    """Attribute the invalid updates received since the last close to round ``number``, whenever they were assigned."""
    db.execute(
        "UPDATE participations SET combined_in = ? WHERE run = ? AND phase = 'train' AND verdict = 'rejected' "
        "AND code = ? AND combined_in IS NULL",
        (number, run, InvalidUpdate.__name__),
    )


def mark_aborted(
    db: Connection, work: Work, code: str, reason: str, summed: Iterable[str], blamed: Iterable[str]
) -> None:
    """Record the sites in an aggregate that was aborted after unmasking, and reject those that corrupted it."""
    db.executemany(
        "UPDATE participations SET summed = 1, code = ?, reason = ? "
        "WHERE run = ? AND round = ? AND phase = ? AND site = ?",
        [(code, reason, work.run, work.round, work.phase, site) for site in summed],
    )
    mark_rejected(db, work, code, dict.fromkeys(blamed, reason))


def record_counted(db: Connection, run: str, number: int, scores: Mapping[str, UpdateScore]) -> None:
    """Record the updates that round ``number`` counts, each under the round in which it was trained.

    In asynchronous secure aggregation, that is the round of the ``prepare`` assignment.
    """
    rows = db.execute(
        "SELECT site, round FROM participations WHERE run = ? AND combined_in = ? AND phase = 'prepare' "
        "AND verdict = 'accepted' ORDER BY round",
        (run, number),
    )
    prepared = {row["site"]: row["round"] for row in rows}
    if late := [(score.round, site) for site, score in scores.items() if score.round != number]:
        mark_combined(db, run, number, late)
    db.executemany(
        "INSERT INTO counted_updates SELECT run, ?, number, base_sha256, ? FROM rounds WHERE run = ? AND number = ? "
        "ON CONFLICT (run, site) DO UPDATE SET round = excluded.round, model_sha256 = excluded.model_sha256, "
        "counted_in = excluded.counted_in",
        [(site, number, run, prepared.get(site, score.round)) for site, score in scores.items() if score.counted],
    )


def record_scores(db: Connection, run: str, scores: Mapping[str, UpdateScore]) -> None:
    """Record each update's weight and score, and reject the updates that the aggregation rule excluded."""
    db.executemany(
        "UPDATE participations SET weight = ?, score = ? WHERE run = ? AND round = ? AND phase = 'train' AND site = ?",
        [(result.weight, result.score, run, result.round, site) for site, result in scores.items()],
    )
    db.executemany(
        "UPDATE participations SET verdict = 'rejected', code = ?, reason = ? "
        "WHERE run = ? AND round = ? AND phase = 'train' AND site = ?",
        [(EXCLUDED, result.reason, run, result.round, site) for site, result in scores.items() if result.reason],
    )
