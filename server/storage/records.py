"""Record types for runs, rounds and participations.

``storage.runs`` and ``storage.rounds`` enforce their state transitions.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from enum import StrEnum
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from ...algorithms.tuning.run_structure import with_structure
from ...core.notice import Notice as Notice
from ...core.protections import MODES, RETIRED_MODES, ProtectionMode
from ...errors import Objection
from ...plan import Cohort, Plan, Protection
from ...protos.messages import Phase
from ...stored_plans import read_stored_plan

if TYPE_CHECKING:  # the commands that import this module need no SQLAlchemy
    from .database import Row

# The column ``level`` of a run that was planned as it would be today. A lower value, or none, retires the run.
PLAN_LEVEL = 7
_PLANNED_EARLIER = "it was planned for a release before 0.7.0, whose settings this version of foedus no longer supports"


class RunState(StrEnum):
    """State of a run: queued → running ⇄ paused → finished, failed or stopped."""

    QUEUED = "queued"
    RUNNING = "running"
    PAUSED = "paused"
    FINISHED = "finished"
    FAILED = "failed"
    STOPPED = "stopped"

    @property
    def terminal(self) -> bool:
        """True if the run has ended. An operator can still resume a failed run or extend a finished one."""
        return self in (RunState.FINISHED, RunState.FAILED, RunState.STOPPED)


ALIVE = (RunState.QUEUED, RunState.RUNNING, RunState.PAUSED)


class RoundState(StrEnum):
    """State of a round: collecting → closed → committed → evaluated. A collecting or closed round may become spent."""

    COLLECTING = "collecting"
    CLOSED = "closed"
    COMMITTED = "committed"
    EVALUATED = "evaluated"
    SPENT = "spent"  # aborted after its secure aggregate was, or may have been, unmasked
    LOST = "lost"  # begun after the backup that the server was restored from


class Verdict(StrEnum):
    """Participation status of a site in one phase of a round."""

    ASKED = "asked"  # assigned, and no response yet
    ACCEPTED = "accepted"
    REJECTED = "rejected"  # the server did not accept the site's response
    REFUSED = "refused"  # the site declined or failed the assignment
    ABSENT = "absent"  # the site timed out
    LATE = "late"  # the response arrived after the round closed


def name_responder(site: str, verdict: Verdict) -> dict[str, str]:
    """Return the audit field that names a site as the actor, if the status records its own response."""
    return {"actor": f"site:{site}"} if verdict in (Verdict.ACCEPTED, Verdict.REFUSED, Verdict.LATE) else {}


@dataclass(frozen=True, slots=True)
class Run:
    """A stored run.

    Attributes:
        best_value: Evaluation metric of the model ``best_sha256``.
        extended_after: Last round before the run's latest extension, or 0 if it was never extended.
        calibrated_rounds: In an extended run, the number of rounds for which the sites calibrated their noise to a
            target ε. Otherwise 0.
        selection: State of best-model selection and early stopping as JSON, or empty before the first evaluation.
        submitter: Name of the operator who submitted it, or empty if that was not recorded.
        waits_for_all: Whether its author stated no cohort size. ``plan`` cannot tell, since fitting may set one.
        retired: Why this version cannot continue the run, or empty if it can. Its history and models stay readable.
        plan_json: The plan's text as it is stored, with any retired keys.
    """

    id: str
    name: str
    state: RunState
    reason: str
    plan: Plan
    created: float
    initial_sha256: str
    best_sha256: str | None
    best_value: float | None
    extended_after: int = 0
    calibrated_rounds: int = 0
    selection: str = field(default="", repr=False)
    submitter: str = ""
    waits_for_all: bool = False
    retired: str = ""
    plan_json: str = field(default="", repr=False, compare=False)

    @property
    def stated_plan(self) -> Plan:
        """The plan as it is signed, approved and shown: without the model structure that ``plan`` gains."""
        return with_structure(self.plan, "")

    @property
    def announced_rounds(self) -> int:
        """Number of rounds stated in assignments, over which the sites spread a target ε."""
        return self.calibrated_rounds or self.plan.rounds


@dataclass(frozen=True, slots=True)
class Round:
    """A stored round. The ``base_*`` digests identify the state that it started from.

    Attributes:
        protection: Secure aggregation mode. It differs from the plan's only in a retired run.
        target: Number of updates that closes the round immediately.
        quorum: Minimum number of updates.
        available: Sites from which the cohort was sampled.
        account: Cumulative privacy loss of the run as JSON, or empty if the model has no noise.
        next_clip_norm: Clipping norm for the next round's updates, if the model has noise.
        opened_with: The plan's cohort settings when the attempt opened, if it had to outlast an amendment.
        pooled: The names and tables of the pooled evaluation metrics as JSON, or empty if there are none.
    """

    run: str
    number: int
    state: RoundState
    reason: str
    protection: Protection
    attempt: int
    target: int
    quorum: int
    available: frozenset[str]
    base_sha256: str
    base_optimizer_sha256: str | None
    started: float
    finished: float | None
    model_sha256: str | None
    optimizer_sha256: str | None
    base_aggregator_sha256: str | None
    aggregator_sha256: str | None
    training_metrics: Mapping[str, float]
    evaluation_metrics: Mapping[str, float]
    account: str
    next_clip_norm: float | None
    opened_with: Cohort | None = None
    pooled: str = ""

    @property
    def mode(self) -> ProtectionMode:
        """The properties of the round's secure aggregation mode."""
        return MODES.get(self.protection) or RETIRED_MODES[self.protection]

    @property
    def latest(self) -> tuple[str, str | None, str | None]:
        """Digests of the model, optimizer state and aggregator state: the new ones if committed, else the base ones."""
        if self.model_sha256 is None:
            state = self.aggregator_sha256 or self.base_aggregator_sha256  # gossip has a state without a model
            return self.base_sha256, self.base_optimizer_sha256, state
        return self.model_sha256, self.optimizer_sha256, self.aggregator_sha256


@dataclass(frozen=True, slots=True)
class Participation:
    """A site's participation in one phase of a round.

    Attributes:
        sha256: Digest of the accepted update, or of the site's model in a gossip run.
        weight: Weight of the update in the aggregate, if the rule assigns one.
        score: Outlier score of the update, if the rule assigns one. Lower is more trusted.
        summed: Whether the update is part of an aggregate that was aborted after unmasking.
        combined_in: Round that a buffered, late or invalid update counts in, or None until that is decided.
        clock: The site's logical clock at the time of assignment, in an asynchronous run.
        seal: Signed head of the site's merge ledger, in a gossip run.
        counts: The encoded counts of an evaluation or, under masks, their layout. Erased when the evaluation ends.
        privacy_json: The ``EvaluationPrivacy`` that the site chose for its metrics, if the plan has none.
        objections: The fields of the site's refusal, if it has sent any.
    """

    site: str
    phase: Phase
    verdict: Verdict
    code: str
    reason: str
    num_examples: int
    num_steps: int
    sha256: str | None
    metrics: Mapping[str, float]
    weight: float | None
    score: float | None
    summed: bool
    combined_in: int | None
    clock: int
    seal: str
    counts: str = field(default="", repr=False)
    privacy_json: str = field(default="", repr=False)
    objections: tuple[Objection, ...] = ()


# Participation codes that are not error classes. They are stored, so their values must not change.
EXCLUDED = "LeftOut"  # the aggregation rule excluded a valid update
HANDED_ON = "HandedOn"  # the site left a gossip run after passing its model to its neighbours
REMOVED = "Removed"  # an operator removed the site from the run


@dataclass(frozen=True, slots=True)
class UpdateScore:
    """An aggregation rule's result for one update. ``reason`` is empty unless the update was excluded."""

    round: int  # in which the update was assigned
    weight: float | None
    score: float | None
    reason: str = ""

    @property
    def counted(self) -> bool:
        """Whether the update enters the aggregate. A rule may give it weight 0 without excluding it."""
        return not self.reason and self.weight != 0


@dataclass(frozen=True, slots=True)
class NoisedRelease:
    """Privacy state that is stored with a noised model.

    ``still_needed`` lists the rounds whose noise seeds are kept. ``last`` is true if the budget allows no more rounds.
    """

    account: str
    next_clip_norm: float | None = None
    still_needed: frozenset[int] = frozenset()
    last: bool = False
    key: bytes | None = field(default=None, repr=False)  # replaces the round's noise seed


def with_opening_count(run: Run, round: Round) -> Run:
    """Return the run with the ``cohort.count`` for which a round was sampled. Central DP divides its sum by that."""
    if round.opened_with is None:
        return run
    cohort = run.plan.cohort.model_copy(update={"count": round.opened_with.count})
    return replace(run, plan=run.plan.model_copy(update={"cohort": cohort}))


@lru_cache(maxsize=64)
def _parse_plan(text: str, structure: str) -> Plan:
    return with_structure(read_stored_plan(text, "the stored plan"), structure)


def _explain_retirement(plan: Plan, level: int) -> str:
    """Prefer the level to a retired key, which an early release may have stored although no user set it."""
    if level < PLAN_LEVEL and plan.protection not in RETIRED_MODES:
        return _PLANNED_EARLIER
    return plan.retired


def run_from(row: Row) -> Run:
    """Convert a row of the ``runs`` table."""
    plan = _parse_plan(row["plan_json"], row["structure"] or "")
    return Run(
        id=row["id"],
        name=row["name"],
        state=RunState(row["state"]),
        reason=row["reason"],
        plan=plan,
        created=row["created"],
        initial_sha256=row["initial_sha256"],
        best_sha256=row["best_sha256"],
        best_value=row["best_value"],
        extended_after=row["extended_after"],
        calibrated_rounds=row["calibrated_rounds"],
        selection=row["selection"],
        submitter=row["submitter"],
        waits_for_all=bool(row["waits_for_all"]),
        retired=_explain_retirement(plan, row["level"] or 0),
        plan_json=row["plan_json"],
    )


def round_from(row: Row) -> Round:
    """Convert a row of the ``rounds`` table."""
    values: dict[str, Any] = dict(zip(row.keys(), row, strict=True))
    values["state"] = RoundState(values["state"])
    values["opened_with"] = Cohort.model_validate_json(values["opened_with"]) if values["opened_with"] else None
    for name in ("available", "training_metrics", "evaluation_metrics"):
        values[name] = json.loads(values[name])
    return Round(**values | {"available": frozenset(values["available"])})


def participation_from(row: Row) -> Participation:
    """Convert a row of the ``participations`` table."""
    return Participation(
        site=row["site"],
        phase=Phase(row["phase"]),
        verdict=Verdict(row["verdict"]),
        code=row["code"],
        reason=row["reason"],
        num_examples=row["num_examples"],
        num_steps=row["num_steps"],
        sha256=row["sha256"],
        metrics=json.loads(row["metrics"]) if row["metrics"] != "{}" else {},
        weight=row["weight"],
        score=row["score"],
        summed=bool(row["summed"]),
        combined_in=row["combined_in"],
        clock=row["clock"],
        seal=row["seal"],
        counts=row["counts"],
        privacy_json=row["privacy_json"],
        objections=objections_from(row),
    )


def format_objections_json(objections: Sequence[Objection]) -> str:
    """Encode the column ``objections``."""
    return json.dumps([asdict(one) for one in objections]) if objections else ""


def objections_from(row: Row) -> tuple[Objection, ...]:
    """Decode the column ``objections``. It is void once the site's status is no longer a refusal."""
    if not row["objections"] or row["verdict"] != Verdict.REFUSED:
        return ()
    return tuple(Objection(**fields) for fields in json.loads(row["objections"]))


def get_model(round: Round, phase: Phase) -> str | None:
    """Return the digest of the model that a phase trains from or evaluates."""
    return round.model_sha256 if phase is Phase.EVALUATE else round.base_sha256
