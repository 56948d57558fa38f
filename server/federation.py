"""State shared by all server components."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..aggregators.compute.workers import Threads
from ..core import extensions
from ..core.clock import Clock
from ..errors import NotFound
from ..models.layout import Layout
from ..models.modelfile import ModelFile
from ..plan import Compression
from ..planning.sampling import count_sites_to_answer
from ..protos.messages import STUDY_APPROVAL, Assignment, Refusal, Release, ServerMessage
from ..protos.objections import list_refusing
from .collection import Collector
from .config import ServerConfig
from .flow_control.links import LinkMonitor
from .flow_control.transfers import Transfers
from .monitoring.events import EventFeed
from .monitoring.metrics import Metrics
from .secagg_state.committee_relay import CommitteeRelay
from .secagg_state.identity import ServerIdentity
from .sessions import LiveSession, Sessions
from .storage.blobs import Blobs, Inbox
from .storage.records import Run, RunState

if TYPE_CHECKING:  # the in-process simulator imports this module, and needs no SQLAlchemy
    from .monitoring.activity.recorder import ActivityRecorder
    from .secagg_state.sessions import SecAggSessions
    from .storage.committee import CommitteeRecords
    from .storage.gossip import GossipRecords
    from .storage.needed_blobs import BlobCollector
    from .storage.participations import ParticipationRecords
    from .storage.queries import QueryRecords
    from .storage.registry import Registry
    from .storage.rosters import Rosters
    from .storage.rounds import RoundRecords
    from .storage.run_sites import RunSiteRecords
    from .storage.runs import RunRecords
    from .storage.signatures import SignatureRecords
    from .storage.studies import StudyRecords


def _ignore_hold(_run: str, _reason: str) -> None: ...


@dataclass(slots=True, kw_only=True)
class Federation:
    """Persistent records and in-memory state of one server, built once at start-up.

    Attributes:
        identity: The server's keys as a committee member.
        protections: Returns the object of each secure aggregation mode. Read it with ``get_protection``.
        split_relay: The open links of split learning, once there has been one.
        query_runner: Runs the analytics queries, once there has been one.
        attestation: The admission of attested sites, if the federation requires it.
        workers: Executor for the blocks of an aggregation.
        hold: Callback that pauses a run after a server-side failure, such as a full disk.
        held: Reason for each held run whose pause could not be stored. These runs resume after a restart.
        refusals: Each site's latest refusal. One that follows an accepted update is not stored elsewhere.
        backing_off: Runs that are waiting for their next retry or for offline sites. Resuming ends the wait.
        permanent_codes: Further error codes of refusals that are not worth waiting for.
        prefers_best: Tells whether the verdict of the finished run with this ID judged an earlier model than the last.
        whole_digests: The digests of the whole files of recent round files, which operators fetch.
        transfers: The memory budget and the stripes of file transfers.
        links: The measured throughput of each site's link.
        started: Start time of the server, in monotonic seconds.
        instance: A number that differs for every start of a server, by which clients notice a takeover.
    """

    config: ServerConfig
    clock: Clock
    runs: RunRecords
    run_sites: RunSiteRecords
    rounds: RoundRecords
    participations: ParticipationRecords
    committee: CommitteeRecords
    committee_relay: CommitteeRelay
    gossip: GossipRecords
    queries: QueryRecords
    studies: StudyRecords
    registry: Registry
    rosters: Rosters
    signatures: SignatureRecords
    identity: ServerIdentity
    blobs: Blobs
    blob_collector: BlobCollector
    inbox: Inbox
    sessions: Sessions
    collector: Collector
    feed: EventFeed
    metrics: Metrics
    activity: ActivityRecorder
    secagg: SecAggSessions
    protections: dict[str, Callable[[], Any]] = field(default_factory=dict)
    split_relay: extensions.split_learning.SplitRelay | None = None
    query_runner: extensions.analytics.QueryRunner | None = None
    attestation: extensions.attestation.AttestationGate | None = None
    workers: Threads = field(default_factory=Threads)
    hold: Callable[[str, str], None] = field(default=_ignore_hold)
    prefers_best: Callable[[str], bool] = field(default=lambda _run: False)
    held: dict[str, str] = field(default_factory=dict)
    refusals: dict[str, Refusal] = field(default_factory=dict)
    backing_off: set[str] = field(default_factory=set)
    permanent_codes: frozenset[str] = frozenset()
    whole_digests: dict[str, asyncio.Future[str]] = field(default_factory=dict)
    transfers: Transfers = field(init=False)
    links: LinkMonitor = field(init=False)
    started: float = field(init=False)
    instance: int = field(default_factory=time.time_ns)

    def __post_init__(self) -> None:
        self.transfers = Transfers(self.config.limits.transfer_memory_bytes)
        self.links = LinkMonitor(self.clock.monotonic)
        self.started = self.clock.monotonic()
        self.sessions.address = self.attach_counted

    def attach_counted(self, site: str, message: ServerMessage) -> ServerMessage:
        """Add a site's last counted update, by which it selects its state, to an assignment or a training release.

        An assignment also gets the codec that was chosen for the site, if any.
        """
        if isinstance(message, Assignment) and message.peers is None:
            counted = self.participations.find_counted(message.work.run, site)
            return replace(message, counted=counted, chosen_compression=self._find_chosen_compression(site, message))
        if isinstance(message, Release) and message.work.phase.trains:
            with suppress(NotFound):  # a masked evaluation's session is not a run
                ended = self.runs.find(message.work.run).state in (RunState.FINISHED, RunState.STOPPED)
                counted = self.participations.find_counted(message.work.run, site)
                return replace(message, counted=counted, run_ended=ended)
        return message

    def _find_chosen_compression(self, site: str, assignment: Assignment) -> Compression | None:
        run = assignment.work.run
        if not assignment.work.phase.trains or not (plan := self.runs.find(run).plan).adapts_uploads:
            return None
        from .monitoring.codec_changes import UPLOADS, find_codec  # imports SQLAlchemy

        if (codec := find_codec(self.runs.store, run, UPLOADS, site)) is None or plan.compression is None:
            return None
        return Compression(name=codec, error_feedback=None if codec == "none" else plan.compression.error_feedback)

    def open_split_relay(self) -> extensions.split_learning.SplitRelay:
        """Return ``split_relay``, which the first call creates."""
        self.split_relay = self.split_relay or extensions.split_learning.SplitRelay()
        return self.split_relay

    def open_query_runner(self) -> extensions.analytics.QueryRunner:
        """Return ``query_runner``, which the first call creates."""
        self.query_runner = self.query_runner or extensions.analytics.QueryRunner(self)
        return self.query_runner

    def layout(self, model_sha256: str) -> Layout:
        """Return the tensor layout of a stored model."""
        return self.model_file(model_sha256).layout

    def model_file(self, model_sha256: str) -> ModelFile:
        """Open a stored model."""
        return _open_model(self.blobs.path(model_sha256))

    def available(self, task: str, *, peers: bool = False) -> list[str]:
        """Return the connected sites that offer a task. With ``peers``, return only those set up for gossip."""
        return self.sessions.list_offering(task, peers=peers)

    def available_to(self, run: Run) -> list[str]:
        """Return the connected sites that offer a run's task, except those that are left out or have not agreed.

        Sites whose review refuses the run still count towards ``cohort.minimum``, if the quorum can do without them.
        They are then asked like the others, and refuse.
        """
        cohort, removed = run.plan.cohort, self.run_sites.list_removed(run.id)
        offering = self.available(run.plan.task, peers=run.plan.gossip is not None)
        invited = [site for site in offering if cohort.admits(site) and site not in removed]
        willing = [site for site in invited if self._consents(run, site)]
        if not count_sites_to_answer(run.plan) <= len(willing) < cohort.sites_needed:
            return willing
        refusing = [site for site in invited if self._refuses(run, site)]
        return sorted([*willing, *refusing[: cohort.sites_needed - len(willing)]])

    def _refuses(self, run: Run, site: str) -> bool:
        session = self.sessions.get(site)
        asked = session.reviews.get(run.id) if session else None
        return asked is not None and asked.review is not None and bool(list_refusing(asked.review.objections))

    def _consents(self, run: Run, site: str) -> bool:
        decision, session = self.studies.list_decisions(run.id).get(site), self.sessions.get(site)
        if session is not None and not self._has_accepted(run, session):
            return False
        if decision is not None:
            return decision.state == "approved"
        return session is None or STUDY_APPROVAL not in session.hello.features

    def _has_accepted(self, run: Run, session: LiveSession) -> bool:
        asked = session.reviews.get(run.id)
        if asked is None:  # it lacks a feature that the plan needs, so the server refuses its jobs
            return True
        if asked.review is not None:
            return asked.review.accepts
        # A site that reconnects in the middle of a round has accepted the run before.
        return session.site in self.run_sites.list_members(run.id)


@lru_cache(maxsize=64)
def _open_model(path: Path) -> ModelFile:
    return ModelFile.open(path)
