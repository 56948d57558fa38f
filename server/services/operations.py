"""Operations service: management of runs, queries, members, rosters and the server."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from contextlib import aclosing
from dataclasses import replace

from ... import __version__
from ...aggregators.compute.kernel_compiled import best_kernel
from ...errors import AccessDenied, ConfigError, Draining, NotFound, RunStateError
from ...planning.amendment import Amendment
from ...privacy.pki.identity import Identity
from ...protos.invitation import Invitation
from ...protos.messages import PublishedRoster
from ...protos.v1 import common_pb2, operations_pb2
from ..api import results
from ..api.messages import MemberDetails, QueryDetails, RunDetails
from ..federation import Federation
from ..monitoring.events import RunEvent
from ..notices import check_metric
from ..protection.committee.lost_members import release_replaced
from ..rounds.suspension import disconnect_site
from ..rounds.trial_runs import require_real
from ..run_files import fetch_models
from ..runs import RunManager
from ..storage.bases import fetch_model, list_portable_parts
from ..storage.deletion import delete_run, measure_files
from ..storage.members import MemberState, OperatorRole
from ..storage.queries import StoredQuery
from ..storage.records import Run, RunState
from ..studies.proposals import repeat_proposals
from ..whole_digests import map_to_whole_digests
from . import views
from .access import Context, caller
from .amendment import amend_run
from .authority import Authority
from .extension import Extension, extend_run
from .history import HistoryMethods
from .permissions import PAUSED_BY_ADMINISTRATOR, owns_query, require_resumable
from .results import send_result, stream_results
from .review import review_run
from .schemas import collect_schemas
from .signatures import read_signature
from .submission import receive_submission
from .transfer import Source, read_chunks, read_source

ENDINGS = frozenset(f"run_{state}" for state in RunState if state.terminal)  # names of the events that end a run
MAX_LISTED_QUERIES = 500
MAX_INVITATION_SECONDS = 30 * 86_400.0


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

    @send_result
    async def SubmitRun(
        self, request_iterator: AsyncIterator[operations_pb2.SubmitMessage], context: Context
    ) -> RunDetails:
        """Receive a plan and its initial model, and start the run."""
        if self.draining:
            raise Draining(
                "the server is draining (shutting down) and accepts no new runs", hint="submit again after the restart"
            )
        run = await receive_submission(self._fed, request_iterator, read_source(context), caller.get().name)
        self._fed.feed.publish("run_queued", run=run.id, detail=run.name)
        self._runs.start(run)
        return RunDetails(**vars(views.summarise_run(self._fed, run)), calibrated_rounds=run.calibrated_rounds)

    @stream_results
    async def ReviewRun(
        self, request: operations_pb2.ReviewRunRequest, context: Context
    ) -> AsyncGenerator[results.RunReview, None]:
        """Return the sites' reviews of a plan, without submitting it."""
        if self.draining:
            raise Draining("the server is draining (shutting down)", hint="repeat the dry run after the restart")
        yield await review_run(self._fed, request)

    async def DescribeTask(
        self, request: operations_pb2.DescribeTaskRequest, context: Context
    ) -> AsyncIterator[operations_pb2.SiteSchema]:
        """Stream the connected sites' descriptions of a task's model."""
        async with aclosing(collect_schemas(self._fed.sessions, request.task, request.split_worker)) as replies:
            async for reply in replies:
                yield reply

    @stream_results
    async def ListRuns(
        self, request: operations_pb2.ListRunsRequest, context: Context
    ) -> AsyncGenerator[list[results.RunSummary], None]:
        """List all runs, oldest first, without their plans and notices."""
        yield [views.summarise_run(self._fed, run, brief=True) for run in self._fed.runs.all()]

    @stream_results
    async def ShowRun(self, request: operations_pb2.RunRequest, context: Context) -> AsyncGenerator[RunDetails, None]:
        """Return a run with the digests of its whole model files."""
        run = views.describe_run(self._fed, self._fed.runs.find_listed(request.run))
        digests = run.initial_sha256, run.last_sha256, run.best_sha256 or ""
        whole = await map_to_whole_digests(self._fed, run.id, digests)
        initial, last, best = (whole.get(sha256, sha256) for sha256 in digests)
        yield replace(run, initial_sha256=initial, last_sha256=last, best_sha256=best or None)

    @stream_results
    async def ListRounds(
        self, request: operations_pb2.RunRequest, context: Context
    ) -> AsyncGenerator[results.Round, None]:
        """Stream a run's rounds with their participations."""
        record = self._fed.runs.find_listed(request.run)
        run = views.summarise_run(self._fed, record, brief=True)
        whole = await map_to_whole_digests(self._fed, run.id, (run.last_sha256, run.best_sha256 or ""))
        for round in views.describe_rounds(self._fed, record, compared_only=request.compared_only):
            yield replace(round, model_sha256=whole.get(round.model_sha256 or "", round.model_sha256))

    @stream_results
    async def WatchRun(
        self, request: operations_pb2.RunRequest, context: Context
    ) -> AsyncGenerator[results.Event, None]:
        """Stream a snapshot of a run, followed by its events until it ends."""
        fed = self._fed
        run = fed.runs.find_listed(request.run)
        events = fed.feed.watch()
        # Subscribe before taking the snapshot, so that no event is missed.
        next_event = asyncio.ensure_future(anext(events, None))
        await asyncio.sleep(0)
        run = fed.runs.find(run.id)
        try:
            yield views.describe_event(fed, run, RunEvent(unix_seconds=fed.clock.now(), name="watch_began"))
            ended = run.state.terminal
            while not ended:
                event = await next_event
                if event is None:
                    return
                next_event = asyncio.ensure_future(anext(events, None))
                if event.run in ("", run.id):
                    run = fed.runs.find(run.id)
                    ended = event.name in ENDINGS and run.state.terminal  # it may already be resumed or extended
                    yield views.describe_event(fed, run, event)
        finally:
            next_event.cancel()

    @send_result
    async def ChangeRun(self, request: operations_pb2.ChangeRunRequest, context: Context) -> results.RunSummary:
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
        return views.summarise_run(self._fed, changed)

    @send_result
    async def ExtendRun(self, request: operations_pb2.ExtendRunRequest, context: Context) -> results.RunSummary:
        """Continue a finished run for more rounds."""
        if self.draining:
            raise Draining("the server is draining (shutting down) and cannot extend runs")
        target = request.target if request.HasField("target") else None
        extension = Extension(request.rounds, target, request.exceed_epsilon)
        run = await extend_run(self._fed, self._fed.runs.find_listed(request.run), extension, request.signature)
        if not self.draining:  # otherwise it starts after the restart
            self._runs.start(run)
        return views.summarise_run(self._fed, run)

    @send_result
    async def AmendRun(self, request: operations_pb2.AmendRunRequest, context: Context) -> results.AmendedRun:
        """Change the sites, the quorum or the time limits of a run."""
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
        return results.AmendedRun(**vars(views.summarise_run(self._fed, run)), amendment=views.describe_notice(notice))

    @send_result
    async def DeleteRun(self, request: operations_pb2.RunRequest, context: Context) -> results.Deletion:
        """Delete the files and history of a run that has ended."""
        fed, run = self._fed, self._fed.runs.find_listed(request.run)
        sizes = measure_files(fed.runs, fed.blobs, fed.inbox, run.id)
        if run.state is RunState.FAILED:
            await self._runs.stop(run.id)  # tells the sites to delete the updates that they keep for a resume
        delete_run(fed.runs, fed.blobs, fed.inbox, run.id)
        fed.feed.publish("run_deleted", run=run.id)
        await fed.runs.store.flush()  # the files are deleted by then
        shared = sum(fed.blobs.files.measure(sizes).values())
        return results.Deletion(id=run.id, freed_bytes=sum(sizes.values()) - shared, shared_bytes=shared)

    async def FetchModel(
        self, request: operations_pb2.FetchModelRequest, context: Context
    ) -> AsyncIterator[common_pb2.Chunk]:
        """Stream a run's last, best or initial model, with all frozen tensors that the server holds."""
        record = self._fed.runs.find_listed(request.run)
        require_real(record)
        run = views.summarise_run(self._fed, record, brief=True)
        digests = {"last": run.last_sha256, "best": run.best_sha256 or "", "initial": run.initial_sha256}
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

    @send_result
    async def SubmitQuery(self, request: operations_pb2.SubmitQueryRequest, context: Context) -> results.QuerySummary:
        """Validate and start a federated analytics query."""
        if self.draining:
            raise Draining(
                "the server is draining (shutting down) and accepts no new queries",
                hint="submit again after the restart",
            )
        signed = read_signature(self._fed, request.signature, "query")
        return views.summarise_query(
            self._fed.open_query_runner().submit(request.query_json, caller.get().name, signed, request.tabular_json)
        )

    @stream_results
    async def ShowQuery(
        self, request: operations_pb2.QueryRequest, context: Context
    ) -> AsyncGenerator[QueryDetails, None]:
        """Return a query and its participants, after waiting up to ``wait_seconds`` for it to end."""
        stored = await self._fed.open_query_runner().wait(request.query, request.wait_seconds)
        yield views.describe_query(self._fed, stored, with_models=self._is_owner(stored))

    @send_result
    async def CancelQuery(self, request: operations_pb2.QueryRequest, context: Context) -> results.QuerySummary:
        """End a queued or running query without results."""
        stored = self._fed.queries.find(request.query)
        if not self._is_owner(stored):
            raise AccessDenied(
                f"query {stored.id} is not your own, so cancelling it needs the role administrator",
                hint="ask its submitter or an administrator",
            )
        return views.summarise_query(self._fed.open_query_runner().cancel(stored.id, caller.get().name))

    def _is_owner(self, stored: StoredQuery) -> bool:
        name = caller.get().name
        return owns_query(stored, self._fed.registry.member("operator", name).operator_role, name)

    @stream_results
    async def ListQueries(
        self, request: operations_pb2.ListQueriesRequest, context: Context
    ) -> AsyncGenerator[list[results.QuerySummary], None]:
        """List the latest queries, oldest first, without their definitions and results."""
        yield [views.summarise_query(stored) for stored in reversed(self._fed.queries.recent(MAX_LISTED_QUERIES))]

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

    @stream_results
    async def ListSites(
        self, request: operations_pb2.ListSitesRequest, context: Context
    ) -> AsyncGenerator[list[MemberDetails], None]:
        """List all members of the federation."""
        hosts = self._fed.registry.hosts()
        yield [views.describe_member(self._fed, member, hosts) for member in self._fed.registry.members()]

    @send_result
    async def ChangeSite(self, request: operations_pb2.ChangeSiteRequest, context: Context) -> results.Member:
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
            return views.describe_member(fed, member)
        member = fed.registry.change(role, request.name, request.action)
        fed.feed.publish(f"{role}_{member.state}", site=member.name)
        if role == "operator":
            return views.describe_member(fed, member)
        if member.state in (MemberState.SUSPENDED, MemberState.REVOKED):
            disconnect_site(fed, member)
        return views.describe_member(fed, member)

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
            max_model_bytes=self._fed.config.limits.max_model_bytes,
            operator=caller.get().name,
            operator_role=self._fed.registry.member("operator", caller.get().name).operator_role,
        )

    async def Drain(self, request: operations_pb2.DrainRequest, context: Context) -> operations_pb2.DrainReply:
        """Start a graceful shutdown, as SIGTERM does."""
        self._drain()
        return operations_pb2.DrainReply()
