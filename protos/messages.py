"""What server and site say to each other, as frozen values. ``wire`` turns them into bytes."""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from ..plan import AggregatorPlan, ExamplePrivacy, Gossip, LocalTraining, Protection
from ..plan import Evaluation as EvaluationPlan


class Phase(StrEnum):
    """What a site is asked to do: the first two with a model, the third with its records, the next with other sites.

    What it has prepared, it keeps until a secure sum asks for it as for an update that it trains then.
    """

    TRAIN = "train"
    EVALUATE = "evaluate"
    QUERY = "query"
    MIX = "mix"
    UNITE = "unite"
    PREPARE = "prepare"

    @property
    def trains(self) -> bool:
        """Whether an update comes of it."""
        return self in (Phase.TRAIN, Phase.PREPARE)


class Outcome(StrEnum):
    """How a piece of work ended for a site."""

    COUNTED = "counted"
    REJECTED = "rejected"
    LATE = "late"
    CANCELLED = "cancelled"


@dataclass(frozen=True, slots=True, order=True)
class Work:
    """One phase of one round of one run; which site does it is known from its certificate.

    A query is a run of one round.
    """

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
    """A site's first words. ``peer_card`` lets other sites exchange models with it (``privacy/peers/records.py``)."""

    version: str
    tasks: tuple[TaskOffer, ...]
    unix_seconds: float
    peer_card: bytes = field(default=b"", repr=False)
    secagg_version: int = 0  # highest descriptor version supported; 0 from sites that support 2


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A sign of life; ``progress`` counts steps and bytes, and only its growth means anything."""

    work: Work | None
    progress: int


@dataclass(frozen=True, slots=True)
class Refusal:
    """Why a site will not or cannot do a piece of work; ``code`` names an error class."""

    work: Work
    code: str
    reason: str


@dataclass(frozen=True, slots=True)
class Evaluation:
    """Metrics of one model on a site's held-out data, means over ``num_examples``.

    In a gossip run also what a site says of its own model: that it has trained it, mixed it, or taken it over, in which
    ``attempt`` at the round, and with which ``seal`` its merge ledger ends; and whether it ``leaves`` as soon as its
    neighbours have that model.
    """

    work: Work
    model_sha256: str
    num_examples: int
    metrics: Mapping[str, float]
    attempt: int = 0
    seal: str = field(default="", repr=False)
    leaves: bool = False


@dataclass(frozen=True, slots=True)
class Delivery:
    """What became of a parcel between two sites in a gossip run, from one of them.

    ``sha256`` is its digest, once it is on the receiver's disk; empty if that will never be. From the server, to the
    sender: the receiver does not have it, so that it is to be sent again.
    """

    work: Work
    attempt: int
    sender: str
    receiver: str
    sha256: str = ""


@dataclass(frozen=True, slots=True)
class Ready:
    """The site has an update from this model, and keeps it until a secure sum asks for it."""

    work: Work
    model_sha256: str


@dataclass(frozen=True, slots=True)
class SecureMessage:
    """A message of a piece of work's secure sum, from either side; its bytes are ``privacy.secagg``'s.

    ``words`` are the masked words that it is about, of a query.
    """

    work: Work
    body: bytes = field(repr=False)
    words: bytes = field(default=b"", repr=False)


@dataclass(frozen=True, slots=True)
class Welcome:
    """The server's answer to Hello."""

    version: str
    federation: str
    unix_seconds: float
    heartbeat_seconds: float
    accepts_privacy_reports: bool = False


@dataclass(frozen=True, slots=True)
class PrivacyReport:
    """A site's privacy loss in a run up to ``round``; the fields follow ``privacy.guarantee.Guarantee``."""

    run: str
    round: int
    training_epsilon: float
    held_out_epsilon: float | None
    delta: float
    disjoint: bool


@dataclass(frozen=True, slots=True)
class Peers:
    """With whom a site exchanges models in a round of a gossip run.

    Attributes:
        settings: the plan's.
        attempt: at the round; whatever is said of an earlier one counts no more.
        cards: of all members.
        ready: the members that have a model of this run; none at its beginning, when all take the initial one.
        evaluates: the site's model is to be measured once it is mixed.
        delivered: (sender, receiver) of what has arrived, of all members: everybody mixes by the same graph.
        aggregator: the rule by which a leader merges what sites have trained; None for the mean of their models.
        left: the members that have gone since, and have handed on all they had.
    """

    settings: Gossip
    attempt: int = 1
    cards: tuple[bytes, ...] = field(default=(), repr=False)
    ready: frozenset[str] = frozenset()
    evaluates: bool = False
    delivered: frozenset[tuple[str, str]] = frozenset()
    aggregator: AggregatorPlan | None = None
    left: frozenset[str] = frozenset()


@dataclass(frozen=True, slots=True)
class Assignment:
    """A piece of work for a site, with all that the site needs to decide whether to do it.

    ``staleness`` is there where the update is one that was prepared: what it weighs in the secure sum if its model is
    0, 1, 2 … models old, in 1024ths. ``evaluation`` is set if the plan asks for noisy or masked metrics.
    """

    work: Work
    run_name: str
    task: str
    model_sha256: str
    model_bytes: int
    layout_sha256: str
    training: LocalTraining
    cohort_size: int
    rounds: int
    deadline_seconds: float
    seed: int
    local_buffers: bool = False
    protection: Protection = "none"
    examples_per_weight: int = 0
    privacy: ExamplePrivacy | None = None
    peers: Peers | None = None
    staleness: tuple[int, ...] = ()
    evaluation: EvaluationPlan | None = None


@dataclass(frozen=True, slots=True)
class Release:
    """The work is over for this site."""

    work: Work
    outcome: Outcome
    reason: str = ""

    def covers(self, work: Work) -> bool:
        """Whether a piece of work is over with it: this one, or training in an earlier round of its run."""
        trained = work.phase.trains and self.work.phase.trains and work.run == self.work.run
        return work == self.work or (trained and work.round < self.work.round)


@dataclass(frozen=True, slots=True)
class Question:
    """Questions about a site's records, with all that the site needs to decide whether to answer."""

    work: Work
    query_json: str
    cohort_size: int


@dataclass(frozen=True, slots=True)
class ParcelWaits:
    """A parcel lies at the relay for this site; its label is as ``privacy/peers/envelopes.py`` writes it."""

    label: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class ParcelTaken:
    """The relay need not keep a parcel any more; ``code`` names an error class if the site has refused it."""

    sealed_sha256: str
    code: str = ""
    reason: str = ""


@dataclass(frozen=True, slots=True)
class PublishedRoster:
    """The newest list of the sites' signing keys, signed by the operator (``privacy/secagg/crypto/roster.py``)."""

    signed: bytes = field(repr=False)


SiteMessage = Hello | Heartbeat | Refusal | Evaluation | SecureMessage | Delivery | ParcelTaken | Ready | PrivacyReport
ServerMessage = Welcome | Assignment | Release | SecureMessage | Question | ParcelWaits | PublishedRoster | Delivery


@dataclass(frozen=True, slots=True)
class UploadHeader:
    """What an upload claims to be. Its bytes are checked against every one of these words.

    Under protection they are masked words, and ``masked`` is the site's signed message about them.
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
        """The piece of work that the update is the result of."""
        return Work(self.run, self.round, Phase.TRAIN)


@dataclass(frozen=True, slots=True)
class Receipt:
    """The server's recorded decision about an update; ``code`` names an error class if refused."""

    accepted: bool
    code: str = ""
    reason: str = ""
