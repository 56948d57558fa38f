"""A site's session, whatever carries it: what the server says first, and what it makes of each message."""

from __future__ import annotations

from dataclasses import dataclass

from ... import __version__
from ...errors import AccessDenied, ProtocolError, StaleRound, StoreError
from ...privacy.peers.records import PeerRecord
from ...privacy.secagg.abort import AbortCode
from ...privacy.secagg.abort import Rejection as SumRefusal
from ...protos.messages import (
    Delivery,
    Evaluation,
    Heartbeat,
    Hello,
    ParcelTaken,
    Phase,
    PrivacyReport,
    PublishedRoster,
    Ready,
    Refusal,
    SecureMessage,
    SiteMessage,
    Welcome,
    Work,
)
from ..analytics.assignments import list_outstanding_queries, list_query_releases
from ..analytics.runner import QueryRunner
from ..federation import Federation
from ..gossip.relay import Relay
from ..rounds.assignments import list_outstanding, list_releases
from ..rounds.peers import handle_member_report
from ..rounds.secure_evaluation import list_open_requests
from ..sessions import LiveSession
from ..storage.privacy_reports import save_report
from ..storage.records import Verdict


@dataclass(frozen=True, slots=True)
class SessionHandler:
    """The server's side of every session."""

    fed: Federation
    queries: QueryRunner
    relay: Relay

    def begin(self, site: str, hello: Hello) -> LiveSession:
        """Welcome a site and tell it what is outstanding; from now on it counts as connected.

        Raises:
            AccessDenied: it shows the card of another site.
        """
        fed, now = self.fed, self.fed.clock.now()
        if hello.peer_card:
            self._require_own(site, PeerRecord.from_bytes(hello.peer_card))
        session = LiveSession(site, hello, since=now, last_seen=now)
        if hello.peer_card and (roster := fed.rosters.latest()) is not None:
            session.send(PublishedRoster(roster.to_bytes()))  # first: who is welcome knows whom to believe
        session.send(
            Welcome(__version__, fed.config.federation, now, fed.config.heartbeat_seconds, accepts_privacy_reports=True)
        )
        for release in (*list_releases(fed, site), *list_query_releases(fed, site)):
            session.send(release)
        for assignment in list_outstanding(fed, site):
            session.send(assignment)
        for asks in (*list_outstanding_queries(fed, site), *list_open_requests(fed, site)):
            session.send(asks)
        for unanswered in fed.secagg.list_unanswered(site):
            session.send(unanswered)
        for parcel in self.relay.list_waiting(site):
            session.send(parcel)
        if hello.peer_card:
            fed.gossip.save_peer_record(site, hello.peer_card)
        fed.sessions.open(session)
        fed.feed.publish("site_connected", site=site)
        return session

    def end(self, session: LiveSession) -> None:
        """The site is gone."""
        fed = self.fed
        fed.sessions.close(session)
        fed.registry.set_last_seen(session.site, fed.clock.now())
        fed.feed.publish("site_disconnected", site=session.site, detail=session.closing)

    def handle(self, session: LiveSession, message: SiteMessage) -> None:
        """Let a site's message have its effect.

        Raises:
            StaleRound: the site was not asked for what it speaks of.
            ProtocolError: the message has no place here.
        """
        fed, site = self.fed, session.site
        session.last_seen = fed.clock.now()
        match message:
            case Heartbeat(work, progress):
                session.working_on = work
                fed.collector.record_progress(
                    site, progress
                )  # of a gossip run parcels are on their way beside any work
            case PrivacyReport():
                if fed.participations.has_participated(message.run, site):
                    save_report(fed.runs.store, site, message)
            case Refusal() if (evaluation := message.work.pooled_evaluation) is not None:
                self._leave_pooling(site, evaluation, message)
            case Refusal() if message.work.phase is Phase.QUERY:
                self._require_asked(site, message.work)
                self.queries.record_refusal(site, message)
            case Refusal():
                self._refused(site, message)
            case Evaluation() | Delivery() if message.work.phase is not Phase.EVALUATE:
                handle_member_report(fed, site, message)
            case Evaluation():
                self._evaluated(site, message)
            case SecureMessage():
                self._secure(site, message)
            case Ready():
                self._ready(site, message)
            case ParcelTaken():
                self.relay.acknowledge(site, message)
            case Hello():
                raise ProtocolError("Hello was sent twice on one session")

    def _require_own(self, site: str, card: PeerRecord) -> None:
        """Other sites check a card too, but they have no certificate to hold it against."""
        card.require_signed(self.fed.config.federation)
        if (card.site, card.signing_key) != (site, self.fed.registry.signing_keys().get(site)):
            raise AccessDenied(f"{site!r} shows a card that is not in its own name and with its own key")

    def _ready(self, site: str, message: Ready) -> None:
        fed, work = self.fed, message.work
        part, round = fed.participations.find(work, site), fed.rounds.find(work.run, work.round)
        if work.phase is not Phase.PREPARE or part is None or round is None:
            raise StaleRound(f"{site} was not asked for {work}")
        if part.verdict is not Verdict.ASKED or message.model_sha256 != round.base_sha256:
            return  # it was given up meanwhile, and has been told so; or it says so once more
        fed.participations.settle(work, site, Verdict.ACCEPTED)
        fed.collector.settle(site, work, accepted=True)
        fed.feed.publish("site_ready", run=work.run, round=work.round, site=site)

    def _refused(self, site: str, message: Refusal) -> None:
        fed, work = self.fed, message.work
        part = fed.participations.find(work, site)
        if part is None:
            raise StaleRound(f"{site} was not asked for {work}")
        if part.verdict is Verdict.ASKED:
            fed.participations.settle(work, site, Verdict.REFUSED, code=message.code, reason=message.reason)
            fed.metrics.count_update(Verdict.REFUSED, message.code)
            detail = f"{message.code}: {message.reason}"
            fed.feed.publish("work_refused", run=work.run, round=work.round, site=site, detail=detail)
        fed.collector.settle(site, work, accepted=False)

    def _leave_pooling(self, site: str, evaluation: Work, message: Refusal) -> None:
        fed = self.fed
        self._require_asked(site, evaluation)
        if (session := fed.secagg.find(message.work)) is not None and site not in session.masked:
            fed.participations.settle(evaluation, site, Verdict.REFUSED, code=message.code, reason=message.reason)
        fed.collector.settle(site, message.work, accepted=False)

    def _evaluated(self, site: str, message: Evaluation) -> None:
        fed, work = self.fed, message.work
        part = fed.participations.find(work, site)
        round = fed.rounds.find(work.run, work.round)
        if work.phase is not Phase.EVALUATE or part is None or round is None:
            raise StaleRound(f"{site} was not asked for {work}")
        if part.verdict is not Verdict.ASKED:
            return
        if message.model_sha256 != round.model_sha256:
            raise StaleRound(f"{site} evaluated another model than the one of {work}")
        fed.participations.settle(
            work, site, Verdict.ACCEPTED, num_examples=message.num_examples, metrics=message.metrics
        )
        fed.collector.settle(site, work, accepted=True)

    def _secure(self, site: str, message: SecureMessage) -> None:
        fed, work = self.fed, message.work
        self._require_asked(site, work)
        try:
            words = message.words if work.phase is Phase.QUERY else None
            refusal = fed.secagg.receive(site, work, message.body, words=words)
        except StaleRound as error:  # the sum was opened, or given up, while this was on its way
            refusal = SumRefusal(AbortCode.LATE, str(error))
        except StoreError as error:
            if work.phase is not Phase.QUERY:
                fed.hold(work.run, str(error))
                return
            refusal = SumRefusal(AbortCode.LATE, str(error))  # the site will be missed
        if refusal is not None:
            fed.feed.publish(
                "message_refused", run=work.run, round=work.round, site=site, detail=f"{refusal.code}: {refusal.reason}"
            )
            return
        for answered in fed.secagg.list_answered(site, work):
            fed.collector.settle(answered, work, accepted=False)

    def _require_asked(self, site: str, work: Work) -> None:
        fed = self.fed
        asked = fed.queries.asked_site(work.run, site) if work.phase is Phase.QUERY else None
        if asked is None and fed.participations.find(work.pooled_evaluation or work, site) is None:
            raise StaleRound(f"{site} was not asked for {work}")
