"""Messages between the server and the sites, as frozen dataclasses. ``wire`` converts them to and from protobuf.

In a gossip run, sites average ("mix") their models with neighbours instead of sending updates to the server. Each site
records its merges in a hash-chained log, the merge ledger.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from ..errors import Objection
from ..plan import (
    AggregatorPlan,
    AlgorithmPlan,
    Compression,
    ExamplePrivacy,
    Gossip,
    LocalTraining,
    Protection,
    SplitLearning,
)
from ..plan import Evaluation as EvaluationPlan

SPLIT_WORKER: Final = "split-worker"  # the feature of a member that runs the upper layers in split learning
STUDY_APPROVAL: Final = "study-approval"  # the feature of a site whose administrator approves each study


class Phase(StrEnum):
    """The kind of work assigned to a site.

    ``QUERY`` is federated analytics. ``MIX`` and ``UNITE`` (the global merge) belong to gossip runs. ``PREPARE`` trains
    but keeps the update until a later ``TRAIN`` assignment requests it for secure aggregation.
    """

    TRAIN = "train"
    EVALUATE = "evaluate"
    QUERY = "query"
    MIX = "mix"
    UNITE = "unite"
    PREPARE = "prepare"

    @property
    def trains(self) -> bool:
        """True if the phase produces an update."""
        return self in (Phase.TRAIN, Phase.PREPARE)


class Outcome(StrEnum):
    """The outcome of a site's work."""

    COUNTED = "counted"  # the result was used
    REJECTED = "rejected"
    LATE = "late"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True, order=True)
class Work:
    """One phase of one round of a run; a query is a run with one round. The site is known from its certificate."""

    run: str
    round: int
    phase: Phase

    def __str__(self) -> str:
        return f"run {self.run}, round {self.round}, {self.phase}"

    @property
    def pooling(self) -> Work:
        """The query that pools this round's evaluation metrics through secure aggregation."""
        return Work(f"{self.run}.evaluation.{self.round}", 1, Phase.QUERY)

    @property
    def pooled_evaluation(self) -> Work | None:
        """The evaluation whose ``pooling`` this is, if any."""
        match = re.fullmatch(r"(.+)\.evaluation\.([0-9]{1,7})", self.run)
        return Work(match[1], int(match[2]), Phase.EVALUATE) if match and self.phase is Phase.QUERY else None


@dataclass(frozen=True, slots=True)
class TaskOffer:
    """A task whose code is installed at a site."""

    name: str
    code_sha256: str


@dataclass(frozen=True, slots=True)
class Hello:
    """A site's first message. ``peer_card`` is its signed peer record for gossip (``privacy/peers/records.py``)."""

    version: str
    tasks: tuple[TaskOffer, ...]
    unix_seconds: float
    peer_card: bytes = field(default=b"", repr=False)
    watermarks: tuple[bytes, ...] = ()
    committee_record: bytes = field(default=b"", repr=False)  # its peer record as a committee member, if it serves
    without_data: bool = False  # it has neither a task nor records
    features: frozenset[str] = frozenset()  # optional features that it supports, such as "algorithm:scaffold"
    committee_keys: tuple[bytes, ...] = field(default=(), repr=False)  # see ``CommitteeKeys.held``
    device: str = ""  # the devices of its torch tasks, for display


class ActivityKind(StrEnum):
    """A timed part of a site's job."""

    DOWNLOAD = "download"
    TRAIN = "train"
    EVALUATE = "evaluate"
    UPLOAD = "upload"


@dataclass(frozen=True, slots=True)
class TimedActivity:
    """An activity, timed backwards from its heartbeat. ``ended_seconds_ago`` is None while it continues."""

    kind: ActivityKind
    started_seconds_ago: float
    ended_seconds_ago: float | None


@dataclass(frozen=True, slots=True)
class Timeline:
    """The activities of one job so far."""

    work: Work
    activities: tuple[TimedActivity, ...]


@dataclass(frozen=True, slots=True)
class TimedTransfer:
    """The size and duration of a transfer, without the link's latency. Both are positive."""

    num_bytes: int
    seconds: float


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A liveness signal. ``progress`` counts steps and bytes, and only its increase is meaningful."""

    work: Work | None
    progress: int
    timelines: tuple[Timeline, ...] = ()
    download: TimedTransfer | None = None
    queued: bool = False  # work waits for machines from the site's cluster scheduler


@dataclass(frozen=True, slots=True)
class Refusal:
    """A site's notice that it will not or cannot do some work. ``code`` names an error class."""

    work: Work
    code: str
    reason: str
    objections: tuple[Objection, ...] = ()


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Metrics of one model on a site's held-out data, as means over ``num_examples``.

    In a gossip run it also reports that the site has trained, mixed or adopted a model. ``seal`` is then the signed
    head of the site's merge ledger, and ``leaves`` means that the site leaves once its neighbours have the model.
    ``counts`` holds the encoded counts behind the pooled metrics or, under masks, only their layout. ``overlaps``
    means that the site has trained on some of the records that it evaluated. ``privacy_json`` is the
    ``EvaluationPrivacy`` that the site has chosen, if its budget forbids the exact metrics that the plan asks for.
    ``omitted`` holds the private metrics that would have been wrong, each with the code of its reason.
    ``extras`` holds the noisy statistics of a gossip run with automatic DP-SGD settings (see ``encode_extras``).
    """

    work: Work
    model_sha256: str
    num_examples: int
    metrics: Mapping[str, float]
    attempt: int = 0
    seal: str = field(default="", repr=False)
    leaves: bool = False
    counts: str = field(default="", repr=False)
    overlaps: bool = False
    privacy_json: str = ""
    omitted: Mapping[str, str] = field(default_factory=dict)
    extras: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class Delivery:
    """The status of a site-to-site message in a gossip run, reported by its sender or receiver.

    ``sha256`` is the message's digest once the receiver has stored it, or empty if the delivery failed. Sent by the
    server to the sender, it requests a resend.
    """

    work: Work
    attempt: int
    sender: str
    receiver: str
    sha256: str = ""


@dataclass(frozen=True, slots=True)
class Ready:
    """A site's notice that it holds an update of this model, ready for secure aggregation."""

    work: Work
    model_sha256: str


@dataclass(frozen=True, slots=True)
class SecureMessage:
    """A ``privacy.secagg`` protocol message, in either direction. ``words`` is the masked vector of a query."""

    work: Work
    body: bytes = field(repr=False)
    words: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class Welcome:
    """The server's answer to Hello. ``LocateReply`` in ``enrolment.proto`` describes ``addresses`` and ``instance``."""

    version: str
    federation: str
    unix_seconds: float
    heartbeat_seconds: float
    addresses: tuple[str, ...] = ()
    instance: int = 0
    ledger_state: bytes = field(default=b"", repr=False)  # the site's latest ``LedgerState.sealed``


@dataclass(frozen=True, slots=True)
class LedgerState:
    """An encrypted summary of a site's privacy ledger, which the server returns in the next ``Welcome``."""

    number: int
    sealed: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class LedgerReceipt:
    """The confirmation that the ``LedgerState`` with this number is stored durably."""

    number: int


@dataclass(frozen=True, slots=True)
class TaskCode:
    """The digest of a task's code, and the name and version of each of ``code.LIBRARIES`` that the site has, sorted."""

    sha256: str
    libraries: tuple[tuple[str, str], ...] = ()


@dataclass(frozen=True, slots=True)
class CodeReport:
    """The code with which a site works on a run, from ``work`` on, and its columns that differ from the scale."""

    work: Work
    code: TaskCode
    differing_columns: tuple[str, ...] = ()
    accepts_columns: bool = False  # the site's administrator has accepted that they differ


@dataclass(frozen=True, slots=True)
class Ping:
    """A check that a site's process is alive, and the site's reply."""


@dataclass(frozen=True, slots=True)
class PrivacyReport:
    """A site's privacy loss in a run up to ``round``; the fields follow ``privacy.guarantee.Guarantee``."""

    run: str
    round: int
    training_epsilon: float
    held_out_epsilon: float | None
    delta: float
    disjoint: bool  # no record is in both the training and the held-out data
    unit: str = "example"
    colluders: int | None = None
    unmasked_epsilon: float | None = None


@dataclass(frozen=True, slots=True)
class Peers:
    """The membership and settings of a gossip round.

    Attributes:
        settings: The plan's ``[gossip]`` table.
        attempt: The attempt at the round. Reports of earlier attempts are ignored.
        cards: The signed peer records of all members.
        ready: The members that hold a model of this run. Empty at the start, when all use the initial model.
        evaluates: Whether the site evaluates its model after mixing.
        delivered: (sender, receiver) of all completed deliveries, so that every site mixes by the same graph.
        aggregator: The rule with which a leader merges updates, or None to average the models.
        left: The members that left after handing their state to their neighbours.
        typical_examples: Unless 0, a site scales its step by its number of examples over this one.
    """

    settings: Gossip
    attempt: int = 1
    cards: tuple[bytes, ...] = field(default=(), repr=False)
    ready: frozenset[str] = frozenset()
    evaluates: bool = False
    delivered: frozenset[tuple[str, str]] = frozenset()
    aggregator: AggregatorPlan | None = None
    left: frozenset[str] = frozenset()
    typical_examples: int = 0


@dataclass(frozen=True, slots=True)
class CommitteeOffer:
    """The encoded round descriptor, roster and candidate list for one stage of a committee round."""

    descriptor: bytes = field(repr=False)
    roster: bytes = field(repr=False)
    committee_roster: bytes = field(repr=False)
    version: int  # of the protocol that the members will run


@dataclass(frozen=True, slots=True)
class CountedUpdate:
    """A site's last update that entered a committed round: the round that assigned it, and that round's base model.

    Round 0 means that there is none.
    """

    round: int = 0
    model_sha256: str = ""


@dataclass(frozen=True, slots=True)
class ModelPatch:
    """A file that turns the model ``base_sha256`` into the run's next one (``algorithms/compression/downloads.py``)."""

    base_sha256: str
    sha256: str
    num_bytes: int


@dataclass(frozen=True, slots=True)
class Assignment:
    """A request for work, with everything that the site's policy needs to accept or refuse it.

    ``staleness`` is set when a prepared update is requested: its weights for staleness 0, 1, 2 …, in units of 1/1024.
    ``evaluation`` is set if the plan asks for noisy or masked metrics. ``metric`` is the plan's
    ``evaluation.metric``, which a site with too many metrics must not drop. ``committee`` is set when a
    contribution to a committee is requested. ``counted`` selects the site's state, and differs between sites.
    ``evaluation_every`` is the plan's ``evaluation.every``.
    """

    work: Work
    run_name: str
    task: str
    model_sha256: str
    model_bytes: int
    layout_sha256: str  # digest of the model's tensor names, shapes, dtypes and roles
    training: LocalTraining
    cohort_size: int
    rounds: int
    deadline_seconds: float
    seed: int
    local_buffers: bool = False  # buffers, such as BatchNorm statistics, stay at the site (FedBN)
    protection: Protection = "none"  # secure aggregation mode
    examples_per_weight: int = 0  # secure aggregation: examples per unit of weight; 0 weights all updates equally
    privacy: ExamplePrivacy | None = None
    peers: Peers | None = None
    staleness: tuple[int, ...] = ()
    evaluation: EvaluationPlan | None = None
    metric: str = "loss"
    committee: CommitteeOffer | None = None
    counted: CountedUpdate | None = field(default=None, compare=False)
    algorithm: AlgorithmPlan | None = None  # None is FedAvg
    broadcast_sha256: str = ""  # the file of vectors that the algorithm sends with the model, if any
    broadcast_bytes: int = 0
    split: SplitLearning | None = None
    compression: Compression | None = None  # the codec for the update
    patches: tuple[ModelPatch, ...] = field(default=(), compare=False)  # an optional way to the model, oldest first
    model_content: bytes = field(default=b"", compare=False, repr=False)  # a small model, to save its download
    chosen_compression: Compression | None = field(default=None, compare=False)  # this site's codec under "auto"
    evaluation_every: int = 0
    code_sha256: str = ""  # the code that ``cohort.same_code`` requires
    evaluation_first: bool = False  # the plan's ``evaluation.first``
    favoured_round: int = 0  # under ``evaluation.favour_last``, the last round, which an extension moves

    @property
    def evaluation_settings(self) -> EvaluationPlan:
        """The part of the plan's ``[evaluation]`` table that a site needs, whether or not metrics are protected."""
        if self.evaluation is not None:
            return self.evaluation
        return EvaluationPlan(metric=self.metric, first=self.evaluation_first, favour_last=self.favoured_round > 0)

    @property
    def is_final(self) -> bool:
        """Whether this is the last round, for ``evaluation.favour_last``."""
        return self.work.round >= max(self.rounds, self.favoured_round)

    @property
    def shares_noise(self) -> bool:
        """Whether the run uses DP-SGD with shared noise."""
        return self.privacy is not None and self.privacy.noise == "shared"


@dataclass(frozen=True, slots=True)
class Release:
    """The server's notice that some work is over, so the site can delete its results.

    A release of training also names the site's last ``counted`` update, and says whether the run has ended.
    """

    work: Work
    outcome: Outcome
    reason: str = ""
    counted: CountedUpdate | None = field(default=None, compare=False)
    run_ended: bool = field(default=False, compare=False)

    def covers(self, work: Work) -> bool:
        """Return whether this release ends ``work``. Releasing training also ends that of earlier rounds."""
        trained = work.phase.trains and self.work.phase.trains and work.run == self.work.run
        return work == self.work or (trained and work.round < self.work.round)


@dataclass(frozen=True, slots=True)
class Question:
    """A federated analytics query, with everything that the site's policy needs to accept or refuse it."""

    work: Work
    query_json: str
    cohort_size: int


@dataclass(frozen=True, slots=True)
class ParcelWaits:
    """A notice that the server's relay holds a site-to-site message ("parcel") for this site."""

    label: bytes = field(repr=False)  # the message's header (``privacy.peers.envelopes``)


@dataclass(frozen=True, slots=True)
class ParcelTaken:
    """A notice that the relay can delete a message. ``code`` names an error class if the site refused it."""

    sealed_sha256: str  # digest of the encrypted message
    code: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class PublishedRoster:
    """The newest list of the sites' signing keys, signed by the operator (``privacy/secagg/crypto/roster.py``)."""

    signed: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class Watermark:
    """A token of a run's progress, which a site returns in ``Hello``. ``rewind`` announces repeated rounds."""

    run: str
    token: bytes
    rewind: bool = False


@dataclass(frozen=True, slots=True)
class CommitteeRequest:
    """A request to serve as a member in an encoded committee job, waiting at most ``silence_seconds`` for progress."""

    job: bytes = field(repr=False)
    silence_seconds: float


@dataclass(frozen=True, slots=True)
class CommitteeRelease:
    """A notice that a run's committee jobs up to ``round`` are over, so a member can delete their uploads."""

    run: str
    round: int


@dataclass(frozen=True, slots=True)
class KeysInUse:
    """A candidate's exchange keys that open rounds name, sent when the server knew ``current`` as its newest.

    The site erases its other keys. With ``rotate``, it also replaces the current one.
    """

    current: bytes = field(repr=False)
    in_use: tuple[bytes, ...] = field(repr=False)
    rotate: bool


@dataclass(frozen=True, slots=True)
class CommitteeKeys:
    """A candidate's signed peer record, and the public exchange keys that it has, starting with the record's."""

    record: bytes = field(default=b"", repr=False)
    held: tuple[bytes, ...] = field(default=(), repr=False)


@dataclass(frozen=True, slots=True)
class SplitRequest:
    """A request that the split worker serve a data site's assignment over the link with the id ``link``."""

    link: str
    site: str
    assignment: Assignment


@dataclass(frozen=True, slots=True)
class SchemaRequest:
    """A request to describe a task's model, so that an operator can convert a checkpoint for it."""

    task: str


@dataclass(frozen=True, slots=True)
class TaskSchema:
    """A description of a task's model (``models/interchange/schema.py``), or the reason why the site gives none."""

    task: str
    schema_json: bytes = field(default=b"", repr=False)
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class UploadHeader:
    """The description of an upload, against which the server checks its content.

    With secure aggregation the content is a masked vector or shares, and ``masked`` is the site's signed message.
    """

    run: str
    round: int
    model_sha256: str
    layout_sha256: str
    num_bytes: int
    sha256: str
    num_examples: int
    num_steps: int
    metrics: Mapping[str, float] = field(default_factory=dict)
    masked: bytes = field(default=b"", repr=False)
    allows_repeats: bool = False  # other cohorts may aggregate updates of the same model

    @property
    def work(self) -> Work:
        """The work that produced the update."""
        return Work(self.run, self.round, Phase.TRAIN)


@dataclass(frozen=True, slots=True)
class Receipt:
    """The server's recorded decision about an update; ``code`` names an error class if refused."""

    accepted: bool
    code: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class InlineUpdate:
    """A small update that a site sends on its session. The reply repeats ``number``."""

    number: int
    header: UploadHeader
    content: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class InlineReceipt:
    """The reply to an ``InlineUpdate``. Without a ``receipt``, the site must stream the update."""

    number: int
    receipt: Receipt | None


@dataclass(frozen=True, slots=True)
class StudyProposal:
    """A run's plan, or a query, as JSON. ``tabular_json`` is the tabular plan that it belongs to, if any.

    With ``asks_review``, the site reviews the rounds after ``rounds_done``, which start from ``model_sha256``.
    """

    run: str
    request_json: str
    is_query: bool
    num_sites: int
    tabular_json: str = ""
    signatures: bytes = field(default=b"", repr=False)  # see ``privacy/submitters``
    asks_review: bool = False
    model_sha256: str = ""
    rounds_done: int = 0
    calibrated_rounds: int = 0  # over which a target ε is spread; an extension does not change them
    labels_json: str = field(default="", repr=False)  # the run's class names
    best_numbering: str = ""  # among the reviews so far
    base_state: str = field(default="", repr=False)  # the fingerprints of the frozen base
    scale: tuple[float, ...] = field(default=(), repr=False, kw_only=True)  # of the initial model, if it has one
    changes_sites: bool = False  # an exact query has other sites than the earlier ones
    adds_site: bool = False  # an exact result on its columns has almost the same sites, but not the recipient
    seats_server: bool = False  # the roster names the server for the committee
    members: bytes = field(default=b"", repr=False)  # the signed names of the latest roster

    @property
    def sha256(self) -> str:
        """The digest by which a ``StudyDecision`` names this proposal."""
        return self.hash(self.request_json)

    @staticmethod
    def hash(request_json: str) -> str:
        """Return the digest of a proposal with this text."""
        return hashlib.sha256(request_json.encode()).hexdigest()


@dataclass(frozen=True, slots=True)
class StudyDecision:
    """A site's position on a proposal: "waiting", "approved", "declined" or "withdrawn"."""

    run: str
    sha256: str
    state: str
    reason: str = ""


@dataclass(frozen=True, slots=True)
class ReviewRequest:
    """A request to review a fitted plan that is not submitted. The site answers with a ``StudyReview`` of ``id``."""

    id: str
    plan_json: str
    num_sites: int
    model_sha256: str = ""
    queries_json: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class LayerReport:
    """A site's part in the choice of what a run trains; see ``planning.layers``.

    Attributes:
        head: The path of a linear layer that the site can train alone, or "".
        is_drowned: Whether the noise would drown the gradients of the other layers, if all sites had this one's size.
    """

    head: str = ""
    is_drowned: bool = False


@dataclass(frozen=True, slots=True)
class StudyReview:
    """A site's review of a whole run.

    Attributes:
        sha256: The digest of the plan and the number of sites (``objections.hash_review``).
        metrics: The metrics that the site will send: "exact", "private" or "none".
        has_budget: Whether the run is charged to a limited privacy budget.
        sites_needed: The fewest sites among which the site trains, or 0 if the plan's minimum is enough.
        warnings, notes: How the run differs from the code that the task was ported from; see ``TrainingChanges``.
            The warnings include the doubts of the rehearsal.
        numbering: How the site's class numbers relate to the run's; see ``client_sdk.class_numbering``.
        code: The code that was reviewed.
        structure: The encoded model structure that the rehearsal has observed; see ``models.structure``.
        layers: The site's part in the choice of what trains.
        training_seconds: The site's computing time for the run's training, as a power of two, or 0 if unknown.
        training_size: Its number of training records or people, rounded up by at most 14%, or 0 if unknown.
    """

    run: str
    sha256: str
    objections: tuple[Objection, ...] = ()
    metrics: str = "none"
    has_budget: bool = False
    sites_needed: int = 0
    warnings: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    numbering: str = ""
    code: TaskCode | None = None
    structure: str = ""
    layers: LayerReport = LayerReport()
    training_seconds: int = 0
    training_size: int = 0

    @property
    def accepts(self) -> bool:
        """Whether the site takes part, although perhaps not in the evaluation."""
        return all(objection.scope == "evaluation" for objection in self.objections)


@dataclass(frozen=True, slots=True)
class StudyEnd:
    """The server's notice that a run or query is over for this site. ``outcome`` is its state, or "removed".

    ``prefers_best`` tells a site that contributed to a run that its verdict judged an earlier model than the last.
    """

    run: str
    outcome: str
    prefers_best: bool = False


SiteMessage = (
    Hello
    | Heartbeat
    | Refusal
    | Evaluation
    | SecureMessage
    | Delivery
    | ParcelTaken
    | Ready
    | PrivacyReport
    | TaskSchema
    | InlineUpdate
    | CommitteeKeys
    | StudyDecision
    | StudyReview
    | LedgerState
    | Ping
    | CodeReport
)
ServerMessage = (
    Welcome
    | Assignment
    | Release
    | SecureMessage
    | Question
    | ParcelWaits
    | PublishedRoster
    | Delivery
    | Watermark
    | CommitteeRequest
    | CommitteeRelease
    | KeysInUse
    | SchemaRequest
    | SplitRequest
    | InlineReceipt
    | StudyProposal
    | StudyEnd
    | ReviewRequest
    | LedgerReceipt
    | Ping
)
