"""Operations service: management of runs, queries, members, rosters and the server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing

from ... import __version__
from ...aggregators.compute.kernel_compiled import best_kernel
from ...core import extensions
from ...core.class_names import format_names
from ...errors import AccessDenied, ConfigError, Draining, NotFound, RunStateError
from ...planning.amendment import Amendment
from ...privacy.pki.identity import Identity
from ...privacy.submitters.statements import QueryRequest
from ...protos.invitation import Invitation
from ...protos.messages import PublishedRoster
from ...protos.v1 import common_pb2, operations_pb2
from ...protos.versions import require_compatible
from ..federation import Federation
from ..notices import check_metric
from ..protection.committee.lost_members import release_replaced
from ..rounds.suspension import disconnect_site
from ..run_files import fetch_models
from ..runs import RunManager
from ..storage.bases import fetch_model, list_portable_parts
from ..storage.deletion import delete_run, measure_files
from ..storage.members import MemberState, OperatorRole
from ..storage.privacy_reports import load_lineage, load_reports
from ..storage.queries import StoredQuery
from ..storage.records import Run, RunState
from ..studies.code import describe_code
from ..studies.proposals import repeat_proposals
from ..whole_digests import map_to_whole_digests
from . import views
from .access import Context, caller
from .amendment import amend_run
from .authority import Authority
from .extension import Extension, extend_run
from .history import HistoryMethods
from .permissions import PAUSED_BY_ADMINISTRATOR, owns_query, require_resumable
from .review import review_run
from .schemas import collect_schemas
from .signatures import read_signature
from .submission import receive_submission
from .transfer import Source, read_chunks, read_source

ENDINGS = frozenset(f"run_{state}" for state in RunState if state.terminal)  # names of the events that end a run
MAX_INVITATION_SECONDS = 30 * 86_400.0


def _require_version(version: str) -> None:
    """Refuse a request that a client of another minor version has planned or signed. It may still read and stop."""
    require_compatible("this client", version, "the server")


class OperationsService(HistoryMethods):
    """gRPC service for operators. ``permissions`` lists the roles that may call each method."""

    def __init__(
        self,
        fed: Federation,
        runs: RunManager,
        authority: Authority,
        drain: Callable[[], None],
    ) -> None:
        super().__init__(fed)
        self._runs = runs
        self._authority = authority
        self._drain = drain
        self.draining = False

    # Runs

    async def SubmitRun(
        self, request_iterator: AsyncIterator[operations_pb2.SubmitMessage], context: Context
    ) -> operations_pb2.Run:
        """Receive a plan and its initial model, and start the run."""
        if self.draining:
            raise Draining(
                "the server is draining (shutting down) and accepts no new runs", hint="submit again after the restart"
            )
        run = await receive_submission(self._fed, request_iterator, read_source(context), caller.get().name)
        self._fed.feed.publish("run_queued", run=run.id, detail=run.name)
        self._runs.start(run)
        return views.run_to_pb(self._fed, run)

    async def ReviewRun(
        self, request: operations_pb2.ReviewRunRequest, context: Context
    ) -> AsyncIterator[operations_pb2.RunReview]:
        """Stream the sites' reviews of a plan, without submitting it."""
        _require_version(request.version)
        if self.draining:
            raise Draining("the server is draining (shutting down)", hint="repeat the dry run after the restart")
        for message in await review_run(self._fed, request):
            yield message

    async def DescribeTask(
        self, request: operations_pb2.DescribeTaskRequest, context: Context
    ) -> AsyncIterator[operations_pb2.SiteSchema]:
        """Stream the connected sites' descriptions of a task's model."""
        async with aclosing(collect_schemas(self._fed.sessions, request.task, request.split_worker)) as replies:
            async for reply in replies:
                yield reply

    async def ListRuns(self, request: operations_pb2.ListRunsRequest, context: Context) -> operations_pb2.ListRunsReply:
        """List all runs, oldest first. Plans and notices are omitted so that thousands of runs fit in one message."""
        runs = [views.run_to_pb(self._fed, run) for run in self._fed.runs.all()]
        for run in runs:
            run.ClearField("plan_json")
            run.ClearField("notices")
        return operations_pb2.ListRunsReply(runs=runs)

    async def ShowRun(self, request: operations_pb2.RunRequest, context: Context) -> operations_pb2.Run:
        """Return a run with the statuses and privacy reports of its sites, and the digests of whole model files."""
        record = self._fed.runs.find_listed(request.run)
        run = views.run_to_pb(self._fed, record)
        run.site_statuses.update(views.map_site_statuses(self._fed, record))
        digests = run.initial_sha256, run.last_sha256, run.best_sha256
        whole = await map_to_whole_digests(self._fed, run.id, digests)
        run.initial_sha256, run.last_sha256, run.best_sha256 = (whole.get(sha256, sha256) for sha256 in digests)
        if chain := self._fed.signatures.chain(run.id):
            run.statement_sha256 = chain[-1].digest
        run.labels_json = format_names(self._fed.studies.find_labels(run.id))
        run.code_json = describe_code(self._fed, record)
        run.base_state = self._fed.studies.find_base_state(run.id)
        run.lineage_json = load_lineage(self._fed.runs.store, run.id)
        run.MergeFrom(operations_pb2.Run(privacy_reports=load_reports(self._fed.runs.store, run.id)))
        return run

    async def ListRounds(
        self, request: operations_pb2.RunRequest, context: Context
    ) -> AsyncIterator[operations_pb2.Round]:
        """Stream a run's rounds with their participations."""
        record = self._fed.runs.find_listed(request.run)
        run = views.run_to_pb(self._fed, record)
        whole = await map_to_whole_digests(self._fed, run.id, (run.last_sha256, run.best_sha256))
        for message in views.rounds_to_pb(self._fed, record, compared_only=request.compared_only):
            message.model_sha256 = whole.get(message.model_sha256, message.model_sha256)
            yield message

    async def WatchRun(
        self, request: operations_pb2.RunRequest, context: Context
    ) -> AsyncIterator[operations_pb2.RunEvent]:
        """Stream a snapshot of a run, followed by its events until it ends."""
        fed = self._fed
        run = fed.runs.find_listed(request.run)
        events = fed.feed.watch()
        # Subscribe before taking the snapshot, so that no event is missed.
        next_event = asyncio.ensure_future(anext(events, None))
        await asyncio.sleep(0)
        run = fed.runs.find(run.id)
        try:
            yield operations_pb2.RunEvent(
                unix_seconds=fed.clock.now(), name="watch_began", run=views.run_to_pb(fed, run)
            )
            ended = run.state.terminal
            while not ended:
                event = await next_event
                if event is None:
                    return
                next_event = asyncio.ensure_future(anext(events, None))
                if event.run in ("", run.id):
                    run = fed.runs.find(run.id)
                    ended = event.name in ENDINGS and run.state.terminal  # it may already be resumed or extended
                    yield views.event_to_pb(fed, run, event)
        finally:
            next_event.cancel()

    async def ChangeRun(self, request: operations_pb2.ChangeRunRequest, context: Context) -> operations_pb2.Run:
        """Pause, resume or stop a run."""
        run, name = self._fed.runs.find_listed(request.run), caller.get().name
        changed: Run
        match request.action:
            case "pause" if run.submitter not in ("", name):
                changed = await self._runs.pause(run.id, PAUSED_BY_ADMINISTRATOR)
            case "pause":
                changed = await self._runs.pause(run.id)
            case "resume":
                if run.state is RunState.FAILED and self._fed.blobs.files.is_cache:
                    with self._fed.blobs.pin() as pins:
                        await fetch_models(self._fed, pins, run)
                    run = self._fed.runs.find_listed(run.id)
                if self.draining:
                    raise Draining("the server is draining (shutting down) and cannot resume runs")
                require_resumable(run, self._fed.registry.member("operator", name).operator_role)
                changed = self._runs.resume(run.id)
            case "stop":
                changed = await self._runs.stop(run.id)
            case _:
                raise RunStateError(f"{request.action!r:.40} is not one of pause, resume, stop")
        return views.run_to_pb(self._fed, changed)

    async def ExtendRun(self, request: operations_pb2.ExtendRunRequest, context: Context) -> operations_pb2.Run:
        """Continue a finished run for more rounds."""
        _require_version(request.version)
        if self.draining:
            raise Draining("the server is draining (shutting down) and cannot extend runs")
        target = request.target if request.HasField("target") else None
        extension = Extension(request.rounds, target, request.exceed_epsilon)
        run = await extend_run(self._fed, self._fed.runs.find_listed(request.run), extension, request.signature)
        if not self.draining:  # otherwise it starts after the restart
            self._runs.start(run)
        return views.run_to_pb(self._fed, run)

    async def AmendRun(self, request: operations_pb2.AmendRunRequest, context: Context) -> operations_pb2.AmendRunReply:
        """Change the sites, the quorum or the time limits of a run."""
        _require_version(request.version)
        if self.draining:
            raise Draining("the server is draining (shutting down) and cannot amend runs")
        amendment = Amendment(
            add_sites=tuple(sorted({*request.add_sites})),
            remove_sites=tuple(sorted({*request.remove_sites})),
            quorum=request.quorum if request.HasField("quorum") else None,
            limits=dict(request.limits),
        )
        run = self._fed.runs.find_listed(request.run)
        run, notice = await amend_run(self._fed, self._runs, run, amendment, caller.get().name, request.signature)
        return operations_pb2.AmendRunReply(run=views.run_to_pb(self._fed, run), notice=views.notice_to_pb(notice))

    async def DeleteRun(self, request: operations_pb2.RunRequest, context: Context) -> operations_pb2.DeleteRunReply:
        """Delete the files and history of a run that has ended."""
        fed, run = self._fed, self._fed.runs.find_listed(request.run)
        sizes = measure_files(fed.runs, fed.blobs, fed.inbox, run.id)
        if run.state is RunState.FAILED:
            await self._runs.stop(run.id)  # tells the sites to delete the updates that they keep for a resume
        delete_run(fed.runs, fed.blobs, fed.inbox, run.id)
        fed.feed.publish("run_deleted", run=run.id)
        await fed.runs.store.flush()  # the files are deleted by then
        shared = sum(fed.blobs.files.measure(sizes).values())
        return operations_pb2.DeleteRunReply(id=run.id, freed_bytes=sum(sizes.values()) - shared, shared_bytes=shared)

    async def FetchModel(
        self, request: operations_pb2.FetchModelRequest, context: Context
    ) -> AsyncIterator[common_pb2.Chunk]:
        """Stream a run's last, best or initial model, with all frozen tensors that the server holds."""
        record = self._fed.runs.find_listed(request.run)
        run = views.run_to_pb(self._fed, record)
        digests = {"last": run.last_sha256, "best": run.best_sha256, "initial": run.initial_sha256}
        if request.which not in digests:
            raise ConfigError(f"{request.which!r:.40} is not one of last, best, initial")
        if record.plan.gossip is not None and request.which != "initial":
            raise NotFound(
                f"the models of gossip run {run.id} are stored only at its sites",
                hint=f"run 'foedus site model {run.id}' at a site",
            )
        if not digests[request.which]:
            hint = "; ".join(notice.text for notice in check_metric(self._fed, record))
            raise NotFound(f"run {run.id} has no {request.which} model yet", hint=hint)
        with self._fed.blobs.pin() as pins:
            await fetch_model(pins, digests[request.which], with_base=True)
            parts: Source = self._fed.blobs.path(digests[request.which])
            if digests[request.which] == record.initial_sha256 or not record.plan.mode.hides_model:
                parts = list_portable_parts(self._fed.model_file(digests[request.which]))
            for offset, data in read_chunks(self._fed.transfers.budget, parts):
                yield common_pb2.Chunk(offset=offset, data=data)

    # Queries

    async def SubmitQuery(self, request: operations_pb2.SubmitQueryRequest, context: Context) -> operations_pb2.Query:
        """Validate and start a federated analytics query."""
        _require_version(request.version)
        if self.draining:
            raise Draining(
                "the server is draining (shutting down) and accepts no new queries",
                hint="submit again after the restart",
            )
        signed = read_signature(self._fed, request.signature, "query")
        return views.query_summary_to_pb(
            self._fed.open_query_runner().submit(request.query_json, caller.get().name, signed, request.tabular_json)
        )

    async def ShowQuery(
        self, request: operations_pb2.QueryRequest, context: Context
    ) -> AsyncIterator[operations_pb2.Query]:
        """Stream a query and its participants, after waiting up to ``wait_seconds`` for it to end."""
        stored = await self._fed.open_query_runner().wait(request.query, request.wait_seconds)
        asked, results = self._fed.queries.asked(stored.id), self._fed.queries.find_results(stored.id)
        progress = extensions.analytics.describe_progress(self._fed, stored)
        messages = [*views.query_to_pb(stored, asked, progress=progress)]
        for signed in self._fed.signatures.chain(stored.id):
            if isinstance(signed.statement.request, QueryRequest):
                messages[0].purpose = signed.statement.request.purpose
                messages[0].approval_reference = signed.statement.request.approval_reference
        if results is not None:
            messages += views.results_to_pb(results, with_models=self._is_owner(stored))
        for message in messages:
            yield message

    async def CancelQuery(self, request: operations_pb2.QueryRequest, context: Context) -> operations_pb2.Query:
        """End a queued or running query without results."""
        stored = self._fed.queries.find(request.query)
        if not self._is_owner(stored):
            raise AccessDenied(
                f"query {stored.id} is not your own, so cancelling it needs the role administrator",
                hint="ask its submitter or an administrator",
            )
        return views.query_summary_to_pb(self._fed.open_query_runner().cancel(stored.id, caller.get().name))

    def _is_owner(self, stored: StoredQuery) -> bool:
        name = caller.get().name
        return owns_query(stored, self._fed.registry.member("operator", name).operator_role, name)

    async def ListQueries(
        self, request: operations_pb2.ListQueriesRequest, context: Context
    ) -> operations_pb2.ListQueriesReply:
        """List the latest queries, oldest first, without their definitions and results."""
        newest = self._fed.queries.recent(views.MAX_LISTED)
        return operations_pb2.ListQueriesReply(queries=map(views.query_summary_to_pb, reversed(newest)))

    # Members

    async def Invite(self, request: operations_pb2.InviteRequest, context: Context) -> operations_pb2.InviteReply:
        """Create an invitation for a site or an operator."""
        roles = {"site": "", "operator": OperatorRole.ADMINISTRATOR} | {role.value: role for role in OperatorRole}
        if request.role not in roles:
            raise ConfigError(f"{request.role!r:.40} is not one of {', '.join(roles)}")
        if not 0 < request.lifetime_seconds <= MAX_INVITATION_SECONDS:
            raise ConfigError(
                f"an invitation cannot last {request.lifetime_seconds:g} s, at most {MAX_INVITATION_SECONDS:g}"
            )
        identity = Identity(self._fed.config.federation, "site" if request.role == "site" else "operator", request.name)
        secret, expires = self._fed.registry.invite(
            identity.name,
            identity.role,
            lifetime_seconds=request.lifetime_seconds,
            approved=request.approved,
            operator_role=roles[request.role],
            inviter=caller.get().name,
        )
        invitation = Invitation(
            address=self._fed.config.address,
            name=identity.name,
            role=identity.role,
            authority_pem=self._authority.certificate_pem,
            secret=secret.reveal(),
            expires=expires,
            other_addresses=self._fed.config.other_addresses,
        )
        return operations_pb2.InviteReply(invitation=invitation.encode(), expires_unix_seconds=expires)

    async def ListSites(
        self, request: operations_pb2.ListSitesRequest, context: Context
    ) -> operations_pb2.ListSitesReply:
        """List all members of the federation."""
        members = self._fed.registry.members()
        sites, hosts = [views.member_to_pb(self._fed, member) for member in members], self._fed.registry.hosts()
        for site in sites:
            site.without_data = site.role == "site" and site.name in hosts
        return operations_pb2.ListSitesReply(sites=sites)

    async def ChangeSite(self, request: operations_pb2.ChangeSiteRequest, context: Context) -> operations_pb2.Site:
        """Approve, suspend or revoke a member, or set an operator's role. A barred site's session is closed."""
        fed, role = self._fed, request.role or "site"
        if role not in ("site", "operator"):
            raise ConfigError(f"{role!r:.40} is not one of site, operator")
        if role == "operator" and request.action != "approve" and request.name == caller.get().name:
            raise RunStateError(
                "administrators cannot suspend, revoke or demote themselves",
                hint="ask another administrator; one must remain active",
            )
        if (role, request.action) == ("operator", "set_role"):
            member = fed.registry.set_operator_role(request.name, request.operator_role)
            fed.feed.publish("operator_role_changed", site=member.name, detail=member.operator_role)
            return views.member_to_pb(fed, member)
        member = fed.registry.change(role, request.name, request.action)
        fed.feed.publish(f"{role}_{member.state}", site=member.name)
        if role == "operator":
            return views.member_to_pb(fed, member)
        if member.state in (MemberState.SUSPENDED, MemberState.REVOKED):
            disconnect_site(fed, member)
        return views.member_to_pb(fed, member)

    # Rosters

    async def ShowRoster(self, request: operations_pb2.ShowRosterRequest, context: Context) -> operations_pb2.Roster:
        """Return the latest roster and its committee. The version is 0 if there is no roster."""
        roster = self._fed.rosters.latest()
        committee = self._fed.rosters.committee(roster.version) if roster else None
        reply = views.roster_to_pb(roster, committee, self._fed.identity.signing_key)
        submitters = self._fed.rosters.latest_submitters()
        reply.submitters = submitters.to_bytes() if submitters else b""
        members = self._fed.rosters.members(roster.version) if roster else None
        reply.members = members.to_bytes() if members else b""
        return reply

    async def PublishRoster(self, request: operations_pb2.Roster, context: Context) -> operations_pb2.Roster:
        """Publish a roster and its committee. The version is read from the signed bytes."""
        roster = self._fed.rosters.publish(request.signed, request.committee, request.submitters, request.members)
        self._fed.feed.publish("roster_published", detail=f"version {roster.version}")
        repeat_proposals(self._fed)
        release_replaced(self._fed)
        self._fed.sessions.send_peers(PublishedRoster(roster.to_bytes()))
        committee = self._fed.rosters.committee(roster.version) if request.committee else None
        return views.roster_to_pb(roster, committee, b"")

    # Server

    async def Status(self, request: operations_pb2.StatusRequest, context: Context) -> operations_pb2.StatusReply:
        """Return the server's version and current load, and the caller's name and role."""
        return operations_pb2.StatusReply(
            version=__version__,
            federation=self._fed.config.federation,
            draining=self.draining,
            sites_connected=len(self._fed.sessions),
            runs_active=self._runs.num_active,
            kernel=best_kernel().name,
            operator=caller.get().name,
            operator_role=self._fed.registry.member("operator", caller.get().name).operator_role,
        )

    async def Drain(self, request: operations_pb2.DrainRequest, context: Context) -> operations_pb2.DrainReply:
        """Start a graceful shutdown, as SIGTERM does."""
        self._drain()
        return operations_pb2.DrainReply()
