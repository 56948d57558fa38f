"""Storage of the sites' decisions about runs and queries, and of tabular plans, class names and base fingerprints."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from ...core.class_names import Names, format_names, parse_names
from ...core.clock import Clock
from ...protos.messages import StudyDecision
from .audit_log import append_event
from .database import Store
from .database.schema import BASE_STATES, RUN_LABELS, STUDY_DECISIONS, TABULAR_PLANS


@dataclass(frozen=True, slots=True)
class StudyRecords:
    """Database access by the ID of a run or query. The sites enforce their decisions; the server only waits."""

    store: Store
    clock: Clock
    _decisions: dict[str, dict[str, StudyDecision]] = field(default_factory=dict)  # read in every round

    def list_decisions(self, id: str) -> Mapping[str, StudyDecision]:
        """Return each site's latest decision."""
        if id not in self._decisions:
            rows = self.store.select(STUDY_DECISIONS, study=id)
            decisions = {row["site"]: StudyDecision(id, row["sha256"], row["state"], row["reason"]) for row in rows}
            self._decisions[id] = decisions
        return self._decisions[id]

    def save_decision(self, site: str, decision: StudyDecision) -> None:
        """Replace a site's decision, and add it to the audit log."""
        with self.store.transaction(f"recording the decision of {site}") as db:
            db.upsert(
                STUDY_DECISIONS,
                study=decision.run,
                site=site,
                sha256=decision.sha256,
                state=decision.state,
                reason=decision.reason,
            )
            fields = {"run": decision.run, "site": site, "reason": decision.reason}
            append_event(db, self.clock.now(), f"study_{decision.state}", fields)
        self._decisions.pop(decision.run, None)

    def list_readiness(self, run: str) -> dict[str, str]:
        """Return "ready", "blocked" or "" for each site, as of its last review before the run's start.

        A site whose administrator has approved the run later, or without a budget, has "approved".
        """
        rows = self.store.select(STUDY_DECISIONS, "site", "readiness", study=run)
        return {row["site"]: row["readiness"] for row in rows}

    def save_readiness(self, run: str, site: str, readiness: str) -> None:
        """Record the result of a review by a site that has sent its decision."""
        rows = self.store.select(STUDY_DECISIONS, "readiness", study=run, site=site)
        if not rows or rows[0][0] == readiness:  # most reviews need no transaction
            return
        with self.store.transaction(f"recording the review of {site}") as db:
            db.update(STUDY_DECISIONS, {"study": run, "site": site}, readiness=readiness)

    def save_tabular(self, id: str, tabular_json: str) -> None:
        """Record the tabular plan of a new run or query, if it has one."""
        if tabular_json:
            with self.store.transaction(f"recording the tabular plan of {id}") as db:
                db.insert(TABULAR_PLANS, study=id, plan_json=tabular_json)

    def save_labels(self, run: str, labels: Names) -> None:
        """Record the class names of a new run, if it has any."""
        if labels:
            with self.store.transaction(f"recording the class names of {run}") as db:
                db.insert(RUN_LABELS, run=run, labels_json=format_names(labels))

    def find_labels(self, run: str) -> Names:
        """Return the class names of a run, or none."""
        rows = self.store.select(RUN_LABELS, "labels_json", run=run)
        if not rows:
            return ()
        return parse_names(rows[0][0])

    def save_base_state(self, run: str, base_state: str) -> None:
        """Record the fingerprints of a new run's frozen base, if it has any."""
        if base_state:
            with self.store.transaction(f"recording the frozen base of {run}") as db:
                db.insert(BASE_STATES, run=run, state_json=base_state)

    def find_base_state(self, run: str) -> str:
        """Return the fingerprints of a run's frozen base, or ""."""
        rows = self.store.select(BASE_STATES, "state_json", run=run)
        return str(rows[0][0]) if rows else ""

    def find_tabular(self, id: str) -> str:
        """Return the tabular plan's JSON, or ""."""
        rows = self.store.select(TABULAR_PLANS, study=id)
        return str(rows[0]["plan_json"]) if rows else ""
