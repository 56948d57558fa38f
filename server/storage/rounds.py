"""Rounds as the database remembers them: opened, closed, committed, evaluated.

States are monotone, as those of runs are: what has been decided is never undone by a late writer.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

from ...core.clock import Clock
from ...errors import NotFound
from ...plan import Protection
from ...protos.messages import Phase, Work
from .audit_log import append_event
from .database import Store
from .noise import record_release, to_audit_fields
from .participations import (
    ParticipationRecords,
    ask,
    mark_aborted,
    mark_absent,
    mark_combined,
    mark_invalid,
    record_scores,
)
from .records import NoisedRelease, Round, RoundState, UpdateScore, round_from
from .registry import update_reputations


@dataclass(frozen=True, slots=True)
class RoundRecords:
    """Queries and named transactions over rounds; every change is journalled with it."""

    store: Store
    clock: Clock

    def all(self, run: str) -> list[Round]:
        """A run's rounds in order."""
        return [round_from(row) for row in self.store.query("SELECT * FROM rounds WHERE run = ? ORDER BY number", run)]

    def last_model(self, run: str) -> tuple[int, str] | None:
        """The number and the model's digest of a run's newest committed round, or None before the first."""
        rows = self.store.query(
            "SELECT number, model_sha256 FROM rounds WHERE run = ? AND model_sha256 IS NOT NULL "
            "ORDER BY number DESC LIMIT 1",
            run,
        )
        return (rows[0]["number"], rows[0]["model_sha256"]) if rows else None

    def num_done(self, run: str) -> int:
        """How many rounds of a run are over, evaluation and all."""
        rows = self.store.query("SELECT count(*) AS n FROM rounds WHERE run = ? AND state = 'evaluated'", run)
        return int(rows[0]["n"])

    def last(self, run: str) -> Round | None:
        """A run's newest round, or None before the first."""
        rows = self.store.query("SELECT * FROM rounds WHERE run = ? ORDER BY number DESC LIMIT 1", run)
        return round_from(rows[0]) if rows else None

    def list_committed(self, run: str) -> list[Round]:
        """The rounds whose model has yet to be measured, in order."""
        rows = self.store.query("SELECT * FROM rounds WHERE run = ? AND state = 'committed' ORDER BY number", run)
        return [round_from(row) for row in rows]

    def find(self, run: str, number: int) -> Round | None:
        """One round."""
        rows = self.store.query("SELECT * FROM rounds WHERE run = ? AND number = ?", run, number)
        return round_from(rows[0]) if rows else None

    def bases(self, run: str, numbers: Collection[int]) -> dict[int, str]:
        """The digest of the model that each of some rounds began with, by number."""
        rows = self.store.query(
            "SELECT number, base_sha256 FROM rounds WHERE run = ? AND number >= ?", run, min(numbers, default=0)
        )
        return {row["number"]: row["base_sha256"] for row in rows if row["number"] in numbers}

    def open(
        self,
        run: str,
        number: int,
        *,
        available: Iterable[str],
        cohort: Iterable[str],
        target: int,
        quorum: int,
        protection: Protection,
        base_sha256: str,
        base_optimizer_sha256: str | None,
        base_aggregator_sha256: str | None,
    ) -> Round:
        """Record a round and its cohort before anybody is asked.

        A further attempt at the same round keeps the updates that were accepted, since they start from
        the same model; unless they are protected, for which a further attempt has other keys. What is prepared for a
        secure sum stays so.
        """
        with self.store.transaction(f"opening round {number} of run {run}") as db:
            db.execute(
                "INSERT INTO rounds (run, number, state, reason, attempt, target, quorum, available, protection, "
                "base_sha256, base_optimizer_sha256, base_aggregator_sha256, started, training_metrics, "
                "evaluation_metrics) VALUES (?, ?, 'collecting', '', 1, ?, ?, ?, ?, ?, ?, ?, ?, '{}', '{}') "
                "ON CONFLICT DO UPDATE SET attempt = attempt + 1, target = excluded.target, "
                "quorum = excluded.quorum, available = excluded.available, reason = ''",
                (
                    run,
                    number,
                    target,
                    quorum,
                    json.dumps(sorted(available)),
                    protection,
                    base_sha256,
                    base_optimizer_sha256,
                    base_aggregator_sha256,
                    self.clock.now(),
                ),
            )
            db.execute(
                "DELETE FROM participations WHERE run = ? AND round = ? AND phase = 'train' "
                "AND NOT (? AND verdict = 'accepted')",
                (run, number, protection == "none"),
            )
            db.execute(
                "DELETE FROM participations WHERE run = ? AND round = ? AND phase = 'prepare' "
                "AND verdict NOT IN ('asked', 'accepted')",
                (run, number),
            )
            ask(db, Work(run, number, Phase.TRAIN), cohort)
            append_event(db, self.clock.now(), "round_opened", {"run": run, "round": number, "cohort": sorted(cohort)})
        return self._existing_round(run, number)

    def ask_prepared(self, run: str, number: int, ready: Collection[tuple[int, str]]) -> None:
        """Record whose prepared updates a round's secure sum asks for: the round each was asked in, and the site."""
        sites = sorted(site for _, site in ready)
        with self.store.transaction(f"asking those who are ready in round {number} of run {run}") as db:
            mark_combined(db, run, number, ready, Phase.PREPARE)
            ask(db, Work(run, number, Phase.TRAIN), sites)
            append_event(db, self.clock.now(), "sites_ready", {"run": run, "round": number, "cohort": sites})

    def fail(self, run: str, number: int, reason: str) -> None:
        """Note why an attempt at a round failed; the round stays open for another."""
        with self.store.transaction(f"failing round {number} of run {run}") as db:
            db.execute("UPDATE rounds SET reason = ? WHERE run = ? AND number = ?", (reason, run, number))
            append_event(db, self.clock.now(), "round_failed", {"run": run, "round": number, "reason": reason})

    def abort_unmasked(
        self,
        run: str,
        number: int,
        *,
        code: str,
        reason: str,
        summed: Collection[str],
        blamed: Collection[str],
        marked: Collection[str],
        memory: float,
        noised: NoisedRelease | None = None,
    ) -> Round:
        """End a round whose sum was opened, or may have been, without a model.

        Args:
            run, number: which.
            code, reason: why.
            summed: the sites in that sum.
            blamed: the sites that are known to have spoilt it.
            marked: the sites whose standing suffers; it keeps ``memory`` of what it was.
            noised: what the sum has cost, where it had noise.
        """
        with self.store.transaction(f"ending round {number} of run {run}") as db:
            changed = db.execute(
                "UPDATE rounds SET state = 'spent', reason = ?, finished = ? "
                "WHERE run = ? AND number = ? AND state IN ('collecting', 'closed')",
                (reason, self.clock.now(), run, number),
            ).rowcount
            if changed:
                if noised is not None:
                    record_release(db, run, number, noised)
                mark_aborted(db, Work(run, number, Phase.TRAIN), code, reason, summed, blamed)
                update_reputations(db, dict.fromkeys(marked, True), memory)
                told = {"reason": reason, "summed": sorted(summed), "blamed": sorted(blamed), **to_audit_fields(noised)}
                append_event(db, self.clock.now(), "round_spent", {"run": run, "round": number, **told})
        return self._existing_round(run, number)

    def list_aborted_before(self, run: str, number: int) -> list[Round]:
        """The rounds in a row just before one, newest first, that were spent: it starts from their model."""
        found: list[Round] = []
        while (round := self.find(run, number - 1 - len(found))) is not None and round.state is RoundState.SPENT:
            found.append(round)
        return found

    def close(
        self,
        run: str,
        number: int,
        absent: Mapping[str, str],
        noise_secret: bytes | None = None,
        buffered: Collection[tuple[int, str]] = (),
    ) -> Round:
        """Fix whose updates count, before they are combined; ``absent`` says why each missing site is.

        Of an asynchronous run they are the ``buffered`` ones: the round each was asked in, and the site.

        With them ``noise_secret`` is fixed, if there is one: however often the server dies before the model is
        committed, the same updates get the same noise.
        """
        with self.store.transaction(f"closing round {number} of run {run}") as db:
            mark_absent(db, Work(run, number, Phase.TRAIN), absent)
            mark_combined(db, run, number, buffered)
            mark_invalid(db, run, number)
            changed = db.execute(
                "UPDATE rounds SET state = 'closed' WHERE run = ? AND number = ? AND state = 'collecting'",
                (run, number),
            ).rowcount
            if changed and noise_secret is not None:
                db.execute("INSERT OR REPLACE INTO noise_secrets VALUES (?, ?, ?)", (run, number, noise_secret))
            append_event(db, self.clock.now(), "round_closed", {"run": run, "round": number, "absent": sorted(absent)})
        return self._existing_round(run, number)

    def commit(
        self,
        run: str,
        number: int,
        *,
        model_sha256: str,
        optimizer_sha256: str | None,
        aggregator_sha256: str | None,
        metrics: Mapping[str, float],
        judgements: Mapping[str, UpdateScore],
        memory: float,
        evaluates: bool = True,
        noised: NoisedRelease | None = None,
    ) -> Round:
        """Advance the run by one model: digests, metrics, what became of each update, and the event at once.

        What became of it, and of those that were worthless on arrival, also counts in the standing of its
        site, which keeps ``memory`` of what it was. A round that is not to be evaluated is complete with that.
        A round that is committed already stays as it is.
        """
        with self.store.transaction(f"committing round {number} of run {run}") as db:
            changed = db.execute(
                "UPDATE rounds SET state = ?, model_sha256 = ?, optimizer_sha256 = ?, aggregator_sha256 = ?, "
                "training_metrics = ?, finished = ? WHERE run = ? AND number = ? AND state = 'closed'",
                (
                    RoundState.COMMITTED if evaluates else RoundState.EVALUATED,
                    model_sha256,
                    optimizer_sha256,
                    aggregator_sha256,
                    json.dumps(dict(metrics)),
                    self.clock.now(),
                    run,
                    number,
                ),
            ).rowcount
            if changed:
                if noised is not None:
                    record_release(db, run, number, noised)
                record_scores(db, run, judgements)
                against = {site: bool(judged.reason) for site, judged in judgements.items()}
                worthless = ParticipationRecords(self.store, self.clock).list_invalid(run, number)
                update_reputations(db, against | dict.fromkeys(worthless, True), memory)
                append_event(
                    db,
                    self.clock.now(),
                    "round_committed",
                    {
                        "run": run,
                        "round": number,
                        "model": model_sha256,
                        "weights": {site: judged.weight for site, judged in judgements.items()},
                        "left_out": {site: judged.score for site, judged in judgements.items() if judged.reason},
                        **to_audit_fields(noised),
                    },
                )
        return self._existing_round(run, number)

    def ask(self, work: Work, cohort: Iterable[str]) -> None:
        """Record who is asked for work in a round that is open, such as to evaluate its model."""
        with self.store.transaction(f"asking for {work}") as db:
            ask(db, work, cohort)

    def ask_with_clocks(self, work: Work, clocks: Mapping[str, int]) -> None:
        """Record who is asked for work in a round that is open, beside others, each with its clock."""
        with self.store.transaction(f"asking for {work}") as db:
            ask(db, work, clocks, clocks)

    def finish_evaluation(
        self,
        run: str,
        number: int,
        *,
        metrics: Mapping[str, float],
        absent: Mapping[str, str],
        best: tuple[str, float] | None,
    ) -> Round:
        """Close a round's evaluation; ``best`` is (model digest, value) when it beats the best so far."""
        with self.store.transaction(f"evaluating round {number} of run {run}") as db:
            mark_absent(db, Work(run, number, Phase.EVALUATE), absent)
            db.execute(
                "UPDATE rounds SET state = 'evaluated', evaluation_metrics = ?, finished = ? "
                "WHERE run = ? AND number = ? AND state = 'committed'",
                (json.dumps(dict(metrics)), self.clock.now(), run, number),
            )
            if best is not None:
                db.execute("UPDATE runs SET best_sha256 = ?, best_value = ? WHERE id = ?", (*best, run))
            append_event(
                db, self.clock.now(), "round_evaluated", {"run": run, "round": number, "metrics": dict(metrics)}
            )
        return self._existing_round(run, number)

    def ask_again(self, work: Work, site: str) -> None:
        """Forget an accepted update whose file was lost or damaged, so that the site is asked anew."""
        with self.store.transaction(f"asking {site} again for {work}") as db:
            db.execute(
                "UPDATE participations SET verdict = 'asked', sha256 = NULL, combined_in = NULL "
                "WHERE run = ? AND round = ? AND phase = ? AND site = ?",
                (work.run, work.round, work.phase, site),
            )
            # A run has one closed round at the most, and the update may be from an earlier one.
            db.execute("UPDATE rounds SET state = 'collecting' WHERE run = ? AND state = 'closed'", (work.run,))
            append_event(db, self.clock.now(), "work_asked_again", {"run": work.run, "round": work.round, "site": site})

    def _existing_round(self, run: str, number: int) -> Round:
        round = self.find(run, number)
        if round is None:
            raise NotFound(f"run {run} has no round {number}")
        return round
