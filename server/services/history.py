"""The methods of the Operations service that report progress, summaries and the audit log."""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from ...errors import ConfigError
from ...protos.v1 import operations_pb2 as pb
from ...protos.v1 import operations_pb2_grpc
from ..federation import Federation
from ..monitoring.activity import queries
from ..progress import describe_progress
from ..storage.database import Store
from ..storage.privacy_reports import load_lineage, load_reports
from ..studies.code import describe_code
from . import views
from .access import Context

T = TypeVar("T")

MAX_WORK = 500  # participations per message
MAX_TOTALS = 20  # sites per message; each has up to 35 tallies with a reason
READERS = 2  # threads of their own, so that long reads never hold up aggregation


class HistoryMethods(operations_pb2_grpc.OperationsServicer):
    """Read-only methods. Those that scan a run use their own connection, off the event loop."""

    def __init__(self, fed: Federation) -> None:
        self._fed = fed
        self._readers = ThreadPoolExecutor(READERS, thread_name_prefix="history")

    async def ShowProgress(self, request: pb.RunRequest, context: Context) -> pb.RunProgress:
        """Return a run with the state of its current round."""
        record = self._fed.runs.find_listed(request.run)
        progress, run = describe_progress(self._fed, record), views.run_to_pb(self._fed, record)
        # The digests of whole model files would cost a pass over the frozen base in every round.
        run.initial_sha256 = run.last_sha256 = run.best_sha256 = ""
        run.code_json = describe_code(self._fed, record)
        run.lineage_json = load_lineage(self._fed.runs.store, run.id)
        run.MergeFrom(pb.Run(privacy_reports=load_reports(self._fed.runs.store, run.id)))
        progress.run.CopyFrom(run)
        return progress

    async def ShowCurves(self, request: pb.CurvesRequest, context: Context) -> pb.Curves:
        """Return a run's learning curves."""
        run = self._fed.runs.find_listed(request.run)
        metric = request.metric or run.plan.evaluation.metric
        curves = await self._read(
            lambda store: queries.read_curves(store, run.id, metric, with_range=request.with_range)
        )
        if request.with_range and any(point.standard_errors for point in curves.points):
            curves.bounds_json = json.dumps(await self._read(lambda store: queries.read_bounds(store, run)))
        return curves

    async def ListSiteTotals(self, request: pb.RunRequest, context: Context) -> AsyncIterator[pb.SiteTotalsBatch]:
        """Stream each site's participation counts and traffic in a run."""
        run = self._fed.runs.find_listed(request.run)
        statuses = views.map_site_statuses(self._fed, run)
        totals = await self._read(lambda store: queries.read_site_totals(store, run.id, run.plan, statuses))
        for batch in _split(totals, MAX_TOTALS):
            yield pb.SiteTotalsBatch(sites=batch)

    async def ListSiteWork(self, request: pb.SiteWorkRequest, context: Context) -> AsyncIterator[pb.SiteWorkBatch]:
        """Stream the participations and activities of a range of rounds."""
        id, first, last = self._fed.runs.find_listed(request.run).id, request.first_round, request.last_round
        if not 0 <= last - first < queries.MAX_ROUNDS:
            raise ConfigError(f"cannot list rounds {first} to {last}", hint=f"ask for 1 to {queries.MAX_ROUNDS} rounds")
        metrics = request.metrics[: queries.MAX_CURVES]
        work = await self._read(
            lambda store: queries.read_site_work(
                store, id, first, last, scores_only=request.scores_only, metrics=metrics
            )
        )
        for batch in _split(work, MAX_WORK):
            yield pb.SiteWorkBatch(work=batch)

    async def SummariseRuns(self, request: pb.SummariseRunsRequest, context: Context) -> AsyncIterator[pb.Run]:
        """Stream the plans, best values and privacy losses of these runs."""
        wanted = set(request.runs)
        runs = [run for run in self._fed.runs.all() if run.id in wanted]
        for summary in await self._read(lambda store: [queries.read_summary(store, run) for run in runs]):
            yield summary

    async def ListAuditEntries(self, request: pb.AuditRequest, context: Context) -> pb.AuditPage:
        """Return a page of the audit log."""
        return await self._read(
            lambda store: queries.read_audit_page(store, request.before, with_rounds=request.with_rounds)
        )

    async def _read(self, query: Callable[[Store], T]) -> T:
        def read() -> T:
            with self._fed.runs.store.snapshot() as store:
                return query(store)

        self._fed.activity.flush()
        return await asyncio.get_running_loop().run_in_executor(self._readers, read)


def _split(items: Sequence[T], size: int) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))
