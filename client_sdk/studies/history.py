"""The state of each study, derived from the record's entries without I/O."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, TypeAlias

from .entries import Decision, Deviation, Disclosure, Ending, Entry, Proposal

Consent: TypeAlias = Literal["waiting", "approved", "declined", "withdrawn"]


@dataclass(slots=True)
class History:
    """The entries of one study, oldest first.

    Attributes:
        outcomes: How each of its runs and queries has ended; "" for an open one.
        disclosures: Keyed by what they hold, so that sending the same bytes again adds none.
        models: By kind of disclosure, each round and model from which one was computed.
        deviation: How the work has exceeded the plan, if it has.
    """

    id: str
    proposals: list[Proposal] = field(default_factory=list)
    decisions: list[Decision] = field(default_factory=list)
    disclosures: dict[tuple[object, ...], Disclosure] = field(default_factory=dict)
    outcomes: dict[str, str] = field(default_factory=dict)
    models: dict[str, set[tuple[int, str]]] = field(default_factory=dict)
    deviation: str = ""

    @property
    def subject(self) -> Proposal | None:
        """The proposal that a decision refers to: the last one that asked for more."""
        return next((one for one in self.proposals if one.version == self.proposals[-1].version), None)

    @property
    def approval(self) -> Decision | None:
        """The approval in force, which may be for an earlier version."""
        return self.decisions[-1] if self.decisions and self.decisions[-1].verdict == "approved" else None

    @property
    def training(self) -> Proposal | None:
        """The latest proposal of the study's run, if it has one."""
        return next((one for one in reversed(self.proposals) if one.kind == "training"), None)

    @property
    def is_done(self) -> bool:
        """Whether the study has ended. The run of a tabular plan is still to come after its last answered query."""
        if not all(self.outcomes.values()):
            return False
        awaits_run = self.training is None and any(one.tabular_json for one in self.proposals)
        return not awaits_run or self.outcomes[self.proposals[-1].run] != "answered"

    def get_consent(self, *, needs_approval: bool) -> Consent:
        """Return the site's position on the study's latest version."""
        if self.decisions and self.approval is None:
            return self.decisions[-1].verdict
        is_covered = self.approval and self.subject and self.approval.version == self.subject.version
        return "approved" if is_covered or not needs_approval else "waiting"

    def find_latest(self, run: str) -> Proposal | None:
        """Return the latest proposal of a run or query."""
        return next((one for one in reversed(self.proposals) if one.run == run), None)

    def find_approved(self, run: str) -> Proposal | None:
        """Return the latest proposal of a run or query that the approval in force covers."""
        version = self.approval.version if self.approval else 0
        return next((one for one in reversed(self.proposals) if one.run == run and one.version <= version), None)


@dataclass(slots=True)
class Histories:
    """All studies by ID, oldest first, and by the ID of each of their runs and queries."""

    by_id: dict[str, History] = field(default_factory=dict)
    by_run: dict[str, History] = field(default_factory=dict)

    def add(self, entry: Entry) -> None:
        """Apply the next entry."""
        history = self.by_id.setdefault(entry.study, History(entry.study))
        if isinstance(entry, Decision):
            history.decisions.append(entry)
            return
        self.by_run[entry.run] = history
        history.outcomes.setdefault(entry.run, "")
        match entry:
            case Proposal():
                history.proposals.append(entry)
            case Disclosure():
                history.disclosures.setdefault(identify(entry), entry)
                history.models.setdefault(entry.kind, set()).add((entry.round, entry.model_sha256))
            case Ending():
                history.outcomes[entry.run] = entry.outcome
            case Deviation():
                history.deviation = entry.excess


def identify(sent: Disclosure) -> tuple[object, ...]:
    """Return what a repeated transmission has in common with the first."""
    return sent.run, sent.round, sent.kind, sent.sha256, sent.recipient, sent.model_sha256
