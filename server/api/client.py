"""The operator's synchronous, typed client."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import re
import tempfile
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Generator, Iterable, Mapping
from contextlib import aclosing, closing, suppress
from functools import partial
from pathlib import Path
from typing import Any, Literal, Protocol, TypeVar, cast, overload, runtime_checkable

from ...core import extensions
from ...core.blocking import iterate_blocking, run_blocking
from ...core.extensions import TABULAR_TASK
from ...core.lookup import resolve_name
from ...core.review_rules import NOTHING_SPENT
from ...errors import ConfigError, ConnectionFailed, NotFound, PeerUntrusted, RoundFailed, VersionMismatch
from ...models.modelfile import Model, write_model
from ...plan import Plan, has_default_epsilon
from ...planning.defences import require_stated_epsilon
from ...planning.ported_training import adopt_best_metric, describe_ported
from ...privacy.queries.policy import fit_quantiles
from ...privacy.submitters.source import TaskSource
from ...privacy.submitters.statements import AmendRequest, ExtendRequest
from ...protos.v1 import operations_pb2
from ..monitoring.approvals import HOW_TO_APPROVE, awaits_approval
from . import operator
from .credentials import OperatorHome
from .defences import require_dp_sgd_support
from .download import fetch_with_card
from .initial_model import CONNECT_SECONDS, prepare_initial_model
from .inputs import PlanSource, QuerySource, load_plan, load_query, load_tabular_plan
from .messages import QueryDetails, narrow, read_query, read_run
from .queries import read_answers, require_answered, run_query
from .results import (
    AmendedRun,
    AuditEntry,
    Deletion,
    Event,
    FetchedModel,
    Member,
    Notice,
    QueryResult,
    QuerySummary,
    Run,
    RunReview,
    RunSummary,
)
from .stub import OperationsStub, require_same_version
from .submission_upload import find_signer
from .trackers import Tracker
from .trackers.following import export, feed_trackers

log = logging.getLogger(__name__)

T = TypeVar("T")
EvaluatedModel = RunSummary | Model | str | os.PathLike[str]

DEFAULT_HOME = "foedus-server/operator"
RECONNECT_SECONDS = 600.0
APPROVAL_SECONDS = 10.0
RETRY_SECONDS = 1.0  # between attempts to reconnect


@runtime_checkable
class ModelFactory(Protocol):
    """The part of a task that a submission needs to build the initial model."""

    @property
    def name(self) -> str:
        """Name by which plans refer to the task."""
        ...

    def initial(self, seed: int) -> Model:
        """Create an initial model from ``seed``."""
        ...


def connect(operator_home: str | os.PathLike[str] | None = None) -> Client:
    """Connect to a federation's server as an operator.

    ::

        client = foedus.connect("foedus-server/operator")
        run = client.wait(client.submit("plan.toml", task))
        run.frame().plot(x="round", y="loss")

    Args:
        operator_home: The folder with the operator's credentials. By default it is ``$FOEDUS_OPERATOR``, or else
            ``foedus-server/operator``.

    Raises:
        ConfigError: The folder holds no credentials.
        ServerUnreachable: The server does not respond.
    """
    client = Client(Path(operator_home or os.environ.get("FOEDUS_OPERATOR") or DEFAULT_HOME).expanduser().absolute())
    client.call(lambda stub: stub.Status(operations_pb2.StatusRequest()))
    return client


class Client:
    """A client of the server, as returned by ``foedus.connect``.

    Methods block, and also work inside a running event loop. Each call opens its own connection, so a client needs no
    closing, survives server restarts and can be shared between threads. An argument ``run`` is a run, its id, a
    unique prefix of its id or its unique name. Failures raise subclasses of ``FoedusError``.

    To keep an event loop responsive, call a method as in ``await asyncio.to_thread(client.show, run)``.
    """

    def __init__(self, operator_home: str | os.PathLike[str]) -> None:
        self.home = Path(operator_home)

    def __repr__(self) -> str:
        return f"Client({str(self.home)!r})"

    def call(self, request: Callable[[OperationsStub], Awaitable[T]]) -> T:
        """Return the result of ``request(stub)``, for gRPC calls that have no method of their own."""
        return operator.ask(self.home, request)

    def submit(
        self,
        plan: PlanSource | extensions.no_code.TabularPlan,
        model: ModelFactory | Model | str | os.PathLike[str] | None = None,
        *,
        skip: Collection[str] = (),
        wait_seconds: float = CONNECT_SECONDS,
        warn: Callable[[str], None] = log.warning,
        note: Callable[[str], None] = log.info,
        trial: bool = False,
        source: TaskSource | None = None,
    ) -> Run:
        """Upload a plan and its initial model, and return the new run without waiting for it.

        A plan with a ``[tabular]`` table takes no model. Its statistics are gathered first, or reused from an earlier
        submission. If the same private tabular run is unfinished, that run continues and is returned.

        Args:
            plan: A ``Plan``, a dictionary of its keys, or the path of a TOML file.
            model: A task, which builds the initial model from the plan's seed; a ``Model``; a model file; or a
                checkpoint (a safetensors file, a ``save_pretrained`` folder or a peft adapter folder), which the
                connected sites map to their task. It replaces the plan's ``model`` key.
            skip: Patterns of tensor names to leave out of a checkpoint, such as ``["classifier.*"]``.
            wait_seconds: Longest wait for sites to connect, if ``model`` is a checkpoint or the plan is tabular.
            warn: Receives a line about each group of a checkpoint's tensors that is new or unused, and about
                unusable columns.
            note: Receives a line about each query of a tabular plan, and its total ε. Also the ε that "remaining"
                stands for.
            trial: Start a trial run on synthetic records, which costs no ε. Its ``verdict`` estimates the real run.
            source: The task's code, from ``foedus.pack_source``, which the sites are asked to approve.

        Raises:
            ConfigError: The plan or the model is invalid, there is no model, the plan has DP-SGD and the task
                cannot use it, or a run with fewer rounds than the default or without test data states no ε.
            LayoutMismatch: The checkpoint does not match the task.
            PolicyRefused: A site refuses a tabular plan's columns, or its budget does not cover the plan.
        """
        with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
            if (tabular := load_tabular_plan(plan)) is not None:
                _require_no_model(model, skip)
                if trial:
                    raise ConfigError("a tabular plan cannot have a trial run", hint="use --dry-run, or simulate it")
                return read_run(
                    self.call(
                        lambda stub: extensions.no_code.submit_tabular(
                            stub,
                            tabular,
                            wait_seconds=wait_seconds,
                            warn=warn,
                            note=note,
                            review=extensions.no_code.require_acceptance,
                        )
                    )
                )
            checked, path = _load_submission(cast(PlanSource, plan), model, Path(scratch))
            self._require_stated_epsilon(checked, model)
            checked = checked.model_copy(update={"trial": True}) if trial else checked
            send = partial(operator.submit, skip=skip, wait_seconds=wait_seconds, warn=warn, note=note, source=source)
            created = self.call(lambda stub: send(stub, checked, path))
        return read_run(created)

    def review(
        self,
        plan: PlanSource | extensions.no_code.TabularPlan,
        model: ModelFactory | Model | str | os.PathLike[str] | None = None,
        *,
        skip: Collection[str] = (),
        wait_seconds: float = CONNECT_SECONDS,
        warn: Callable[[str], None] = log.warning,
    ) -> RunReview:
        """Ask the sites what they would do with a plan, without submitting it. The arguments are those of ``submit``.

        This dry run creates no run, does not upload the model, and costs no privacy budget. ::

            for site in client.review("plan.toml", task).sites:
                print(site.site, [str(objection) for objection in site.objections])

        Raises:
            ConfigError: The server itself would refuse the plan or the model. The message lists every conflict.
            UpgradeRequired: The server runs another minor version of foedus.
        """
        from .review import fit_to_budgets, review_plan  # imports the server's plan checks

        with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
            if (tabular := load_tabular_plan(plan)) is not None:
                _require_no_model(model, skip)
                return self.call(
                    lambda stub: extensions.no_code.review_tabular(stub, tabular, wait_seconds=wait_seconds, warn=warn)
                )
            checked, source = _load_submission(cast(PlanSource, plan), model, Path(scratch))
            self._require_stated_epsilon(checked, model)

            async def ask(stub: OperationsStub) -> RunReview:
                patterns = [skip] if isinstance(skip, str) else skip
                path = await prepare_initial_model(
                    stub, checked, source, Path(scratch), skip=patterns, wait_seconds=wait_seconds, warn=warn
                )
                return await review_plan(stub, await fit_to_budgets(stub, checked, path, log.info), path)

            return self.call(ask)

    @overload
    def evaluate(
        self,
        model: EvaluatedModel,
        task: str | None = ...,
        *,
        sites: Collection[str] = ...,
        evaluation: Mapping[str, Any] | None = ...,
        dry_run: Literal[False] = ...,
        warn: Callable[[str], None] = ...,
    ) -> Run: ...

    @overload
    def evaluate(
        self,
        model: EvaluatedModel,
        task: str | None = ...,
        *,
        sites: Collection[str] = ...,
        evaluation: Mapping[str, Any] | None = ...,
        dry_run: Literal[True],
        warn: Callable[[str], None] = ...,
    ) -> RunReview: ...

    def evaluate(
        self,
        model: EvaluatedModel,
        task: str | None = None,
        *,
        sites: Collection[str] = (),
        evaluation: Mapping[str, Any] | None = None,
        dry_run: bool = False,
        warn: Callable[[str], None] = log.warning,
    ) -> Run | RunReview:
        """Start a run in which the sites evaluate a model without training it, and return the run without waiting.

        This submits a plan with ``rounds = 0``. For other settings, write that plan and call ``submit``. ::

            metrics = client.wait(client.evaluate(trained, sites=["new-hospital"])).metrics

        Args:
            model: A model file, a checkpoint or a ``Model``. For a run, the model that its verdict judged is evaluated
                with that run's task, parameters and evaluation settings.
            task: The name of the task at the sites. Optional for a run.
            sites: The names of the sites that evaluate. By default, all sites with the task do.
            evaluation: Keys of the plan's ``[evaluation]`` table, such as ``{"protection": "masks"}``.
            dry_run: Return the result of ``review`` instead of starting the run.
            warn: Receives warnings about the model, and about a run's settings that cannot be kept.

        Raises:
            ConfigError: The model or the settings are invalid, or the run's model is encrypted.
            UpgradeRequired: The server runs another minor version of foedus.
        """
        from .evaluation import build_plan, inherit_settings, names_run, read_settings

        with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
            if isinstance(model, RunSummary) or names_run(model):
                earlier = self.status(model if isinstance(model, RunSummary) else str(model))
                settings = inherit_settings(earlier, task)
                fetched = self.fetch(earlier, "auto", Path(scratch, "model"))
                for notice in fetched.notices:
                    if notice.level == "warning":
                        warn(notice.text)
                path = fetched.path
            else:
                path = _store_model(model, Path(scratch))
                settings = read_settings(path, task)
            plan = build_plan(settings, [sites] if isinstance(sites, str) else sites, evaluation or {}, warn)
            if dry_run:
                return self.review(plan, path, warn=warn)
            return self.submit(plan, path, warn=warn)

    def runs(self) -> list[RunSummary]:
        """List all runs, oldest first."""
        return self.call(lambda stub: stub.ListRuns(operations_pb2.ListRunsRequest()))

    def resolve(self, run: RunSummary | str, *, strict: bool = False) -> str:
        """Replace a run or its name by its id. An id or a prefix of one is returned unchanged.

        Args:
            run: The run.
            strict: Refuse a name with which another run's id begins, as all methods that change a run do. Otherwise
                it is read as that prefix.

        Raises:
            NotFound: The name is unknown or ambiguous.
        """
        return _resolve(run, self.runs, "run", "foedus run ls", strict=strict)

    def status(self, run: RunSummary | str) -> RunSummary:
        """Return the current state of a run, without its rounds."""
        request = operations_pb2.RunRequest(run=self.resolve(run))
        return narrow(RunSummary, self.call(lambda stub: stub.ShowRun(request)))

    def show(self, run: RunSummary | str) -> Run:
        """Return the current state of a run with its history."""
        id = self.resolve(run)
        return self.call(lambda stub: operator.show(stub, id))

    def watch(
        self,
        run: RunSummary | str,
        *,
        trackers: Iterable[Tracker] = (),
        reconnect_seconds: float = RECONNECT_SECONDS,
        warn: Callable[[str], None] = log.warning,
    ) -> Generator[Event, None, None]:
        """Yield a run's events until it has ended. Leaving the loop or pressing Ctrl-C does not affect the run.

        Earlier events, and those during a lost connection, are not replayed. ``show`` has the whole history.

        Args:
            run: The run.
            trackers: Trackers to keep up to date in the background. They receive the earlier rounds too.
            reconnect_seconds: How long to keep trying after the connection is lost.
            warn: Receives a line if a tracker fails or the connection is lost.

        Raises:
            ConnectionFailed: The server did not come back in time.
        """
        id = self.resolve(run)
        with feed_trackers(trackers, lambda: self.show(id), warn) as notify:
            with closing(iterate_blocking(self._follow(id, reconnect_seconds, notify, warn))) as events:
                yield from events

    def wait(
        self,
        run: RunSummary | str,
        timeout: float | None = None,
        *,
        trackers: Iterable[Tracker] = (),
        reconnect_seconds: float = RECONNECT_SECONDS,
        warn: Callable[[str], None] = log.warning,
    ) -> Run:
        """Wait until a run has finished, and return it with its history. Ctrl-C ends only the wait.

        Args:
            run: The run.
            timeout: Longest wait for the run in seconds. By default there is no limit.
            trackers: Trackers to keep up to date in the background. They receive the earlier rounds too.
            reconnect_seconds: How long to keep trying after the connection is lost.
            warn: Receives a line if a tracker fails, if the run is paused or waits for a site's administrator, or
                if it finished with a ``reason``, such as missing sites.

        Raises:
            RoundFailed: The run failed or was stopped. ``show`` still returns its history.
            TimeoutError: The run has not ended within ``timeout``. It continues at the server.
            ConnectionFailed: The server did not come back in time.
        """
        id = self.resolve(run)
        shown: dict[str, set[str]] = {}  # since the run entered its state

        async def follow(notify: Callable[[], None]) -> None:
            nonlocal shown
            with suppress(TimeoutError), closing(_ApprovalReminder(warn)) as reminder:
                events = self._follow(id, reconnect_seconds, notify, log.warning)
                async with asyncio.timeout(timeout), aclosing(events):
                    async for event in events:
                        reminder.update(event.run)
                        state, line = event.run.state, _describe_hold(event.run)
                        shown = {state: shown.get(state, {""})}
                        if line not in shown[state]:
                            shown[state].add(line)
                            warn(line)

        with feed_trackers(trackers, lambda: self.show(id), warn) as notify:
            while True:  # another operator may extend or resume the run just after it ends
                run_blocking(follow(notify))
                if (result := self.show(id)).ended:
                    break
                if timeout is not None:
                    state = ": ".join(filter(None, (result.state, result.reason)))
                    raise TimeoutError(
                        f"run {result.id} has done {result.round} rounds after {timeout:g} s, and is {state}"
                    )
        raise_if_failed(result)
        if result.reason:
            warn(f"run {result.id} finished: {result.reason}")
        return result

    def export(self, run: RunSummary | str, *trackers: Tracker) -> Run:
        """Write a run's metrics so far to each tracker, and return the run. Repeating this duplicates no point.

        Raises:
            ExportFailed: A tracker failed. The others were still written.
        """
        result = self.show(run)
        export(result, trackers)
        return result

    def pause(self, run: RunSummary | str) -> RunSummary:
        """Pause a run. Work in progress at the sites is still accepted."""
        return self._change(run, "pause")

    def resume(self, run: RunSummary | str) -> RunSummary:
        """Resume a paused or failed run from its last completed round, or retry a waiting one now."""
        return self._change(run, "resume")

    def stop(self, run: RunSummary | str) -> RunSummary:
        """Stop a run permanently and keep its last model."""
        return self._change(run, "stop")

    def extend(
        self, run: RunSummary | str, rounds: int, *, target: float | None = None, exceed_epsilon: bool = False
    ) -> RunSummary:
        """Continue a finished run with its optimizer state, rule state and privacy account.

        Args:
            run: The run.
            rounds: The number of rounds to add.
            target: A new ``evaluation.target``. Without it, a target that the run has reached is removed.
            exceed_epsilon: Allow the run's ε to exceed the plan's ``target_epsilon``.
        """
        id = self.resolve(run, strict=True)
        if not 0 < rounds < 1 << 32:
            raise ConfigError(f"cannot add {rounds} rounds to a run")
        request = operations_pb2.ExtendRunRequest(run=id, rounds=rounds, target=target, exceed_epsilon=exceed_epsilon)

        async def send(stub: OperationsStub) -> RunSummary:
            await require_same_version(stub)
            if (signer := find_signer(stub)) and (target is None or math.isfinite(target)):  # the server explains why
                change = ExtendRequest(rounds=rounds, target=target, exceed_epsilon=exceed_epsilon)
                request.signature = await signer.sign_change(id, change)
            return await stub.ExtendRun(request)

        return self.call(send)

    def amend(
        self,
        run: RunSummary | str,
        *,
        add_sites: Collection[str] = (),
        remove_sites: Collection[str] = (),
        quorum: int | None = None,
        deadline_seconds: float | None = None,
        round_seconds: float | None = None,
        straggler_factor: float | None = None,
        reconnect_seconds: float | None = None,
        patience_seconds: float | None = None,
        source: TaskSource | None = None,
        warn: Callable[[str], None] = log.warning,
    ) -> AmendedRun:
        """Change the code, the sites, the quorum or the time limits of a run, and keep its state and privacy account.

        Sizes such as ``cohort.minimum`` are lowered to fit the sites that remain. A paused or failed run still needs
        ``resume``.

        Args:
            run: The run.
            add_sites: Names of the sites to add.
            remove_sites: Names of the sites to remove.
            quorum: A new ``cohort.quorum``. A larger ``cohort.minimum`` or ``secure.min_sites`` is lowered to it.
            deadline_seconds: A new ``cohort.deadline_seconds``.
            round_seconds: A new ``cohort.round_seconds``. ``math.inf`` unsets it.
            straggler_factor: A new ``cohort.straggler_factor``.
            reconnect_seconds: A new ``cohort.reconnect_seconds``.
            patience_seconds: A new ``cohort.patience_seconds``. ``math.inf`` unsets it.
            source: New code for the task, from ``foedus.pack_source``. The model's tensors must stay the same.
            warn: Receives the description of an amendment that weakens privacy or may stall the run.

        Raises:
            ConfigError: The amendment is invalid or cannot run. The run is unchanged.
            RunStateError: The run has finished or was stopped.
            UpgradeRequired: The server runs another minor version of foedus.
        """
        given = {
            "deadline_seconds": deadline_seconds,
            "round_seconds": round_seconds,
            "straggler_factor": straggler_factor,
            "reconnect_seconds": reconnect_seconds,
            "patience_seconds": patience_seconds,
        }
        id = self.resolve(run, strict=True)
        limits = {key: value for key, value in given.items() if value is not None}
        if quorum is not None and not 0 < quorum < 1 << 32:
            raise ConfigError(f"the quorum is {quorum}, expected a number of sites of at least 1")
        added, removed = ((names,) if isinstance(names, str) else tuple(names) for names in (add_sites, remove_sites))
        request = operations_pb2.AmendRunRequest(
            run=id, add_sites=added, remove_sites=removed, quorum=quorum, limits=limits
        )

        async def send(stub: OperationsStub) -> AmendedRun:
            await require_same_version(stub)
            if signer := find_signer(stub):
                finite = {key: value if math.isfinite(value) else None for key, value in request.limits.items()}
                change = AmendRequest(add_sites=added, remove_sites=removed, quorum=quorum, limits=finite)
                request.signature = await signer.sign_change(id, change, source)
            return await stub.AmendRun(request)

        amended = self.call(send)
        if amended.amendment.level == "warning":
            warn(amended.amendment.text)
        return amended

    def delete(self, run: RunSummary | str) -> Deletion:
        """Permanently delete the models, state and history of a run that has ended."""
        request = operations_pb2.RunRequest(run=self.resolve(run, strict=True))
        return self.call(lambda stub: stub.DeleteRun(request))

    def fetch(
        self,
        run: RunSummary | str,
        which: Literal["auto", "last", "best", "initial"] = "auto",
        path: str | os.PathLike[str] = "model.safetensors",
        *,
        overwrite: bool = False,
    ) -> FetchedModel:
        """Download a model of a run to ``path``, and verify its digest. "auto" is the one that the verdict judged.

        Its model card gets the same name with ``.md`` appended. A file there that you wrote or edited is kept.

        Raises:
            ConfigError: ``path`` has other content, and ``overwrite`` is not set.
        """
        found, target = self.status(run), Path(path).expanduser()
        if which == "auto":
            which = self.call(lambda stub: operator.show(stub, found.id, compared_only=True)).judged_model
        sha256, warning = self.call(lambda stub: fetch_with_card(stub, found.id, which, target, overwrite=overwrite))
        notices = tuple(
            notice
            for notice in found.notices
            if notice.code == "global_model_incomplete" or (which == "best" and notice.code.startswith("metric_"))
        )
        if warning:
            notices += (Notice(code="card_kept", level="warning", text=warning, round=0, num_rounds=0),)
        return FetchedModel(path=target, sha256=sha256, which=which, notices=notices)

    def members(self) -> list[Member]:
        """List all sites and operators."""
        members = self.call(lambda stub: stub.ListSites(operations_pb2.ListSitesRequest()))
        return [narrow(Member, member) for member in members]

    def sites(self) -> list[Member]:
        """List all sites, whether or not they are connected."""
        return [member for member in self.members() if member.role == "site"]

    def audit_log(self, limit: int = 100, *, with_rounds: bool = False) -> list[AuditEntry]:
        """List the latest entries of the audit log, oldest first. ``foedus server audit`` verifies their hash chain.

        Args:
            limit: The largest number of entries.
            with_rounds: Include the routine entries that every round writes.
        """

        async def read(stub: OperationsStub) -> list[AuditEntry]:
            entries: list[AuditEntry] = []
            request = operations_pb2.AuditRequest(with_rounds=with_rounds)
            while len(entries) < limit:
                page = await stub.ListAuditEntries(request)
                entries += page.entries
                if not page.next:
                    break
                request.before = page.next
            return entries[:limit][::-1]

        return self.call(read)

    def query(self, query: QuerySource, *, warn: Callable[[str], None] = log.warning) -> extensions.analytics.Answers:
        """Run a federated analytics query and return its results. ``run_query`` also returns the participants.

        Args:
            query: A ``Query``, a dictionary of its keys, or the path of a TOML file.
            warn: Receives a line if the query is repeated with the coarser quantiles that the sites allow, and each
                of ``Answers.warnings``.

        Raises:
            PolicyRefused: The query failed and a site's policy refused it.
            RoundFailed: The query failed for another reason.
        """
        requested = load_query(query)
        if requested.analyses:
            raise ConfigError(
                f"the query {requested.name!r} has analyses, not questions", hint="call analyse() instead"
            )
        answers = read_answers(self._run_query(requested, warn))
        for warning in answers.warnings:
            warn(warning)
        return answers

    def analyse(
        self,
        query: QuerySource,
        *,
        warn: Callable[[str], None] = log.warning,
        progress: Callable[[str], None] = log.info,
    ) -> extensions.analytics.Results:
        """Run a query's statistical analyses and return their results.

        An analysis that fails, for example because of separation, has a result with a ``problem`` and no tables.

        Args:
            query: A ``Query`` with analyses, a dictionary of its keys, or the path of a TOML file.
            warn: Receives a line while the query waits for approvals.
            progress: Receives a line about the current sum every few seconds.

        Raises:
            PolicyRefused: No analysis finished, and a site's policy refused the query.
            RoundFailed: No analysis finished, for another reason such as a missing site.
        """
        requested = load_query(query)
        if not requested.analyses:
            raise ConfigError(f"the query {requested.name!r} has questions, not analyses", hint="call query() instead")
        return cast("extensions.analytics.Results", self.run_query(requested, warn=warn, progress=progress).results)

    def run_query(
        self,
        query: QuerySource,
        *,
        warn: Callable[[str], None] = log.warning,
        progress: Callable[[str], None] = log.info,
    ) -> QueryResult:
        """Run a query as ``query`` or ``analyse`` does, and return its results with its id and participants."""
        return read_query(self._run_query(query, warn, progress))

    def cancel_query(self, query: QuerySummary | str) -> QuerySummary:
        """End a queued or running query without results. A researcher can cancel only their own."""
        request = operations_pb2.QueryRequest(query=self._resolve_query(query, strict=True))
        return self.call(lambda stub: stub.CancelQuery(request))

    def queries(self) -> list[QuerySummary]:
        """List the latest queries, oldest first."""
        return self.call(lambda stub: stub.ListQueries(operations_pb2.ListQueriesRequest()))

    def show_query(self, query: QuerySummary | str) -> QueryResult:
        """Return an earlier query with its results, which costs no privacy budget.

        ``query`` is a query, its id, a unique prefix of its id, or a name that is unique among ``queries()``.
        """
        request = operations_pb2.QueryRequest(query=self._resolve_query(query))
        return read_query(self.call(lambda stub: stub.ShowQuery(request)))

    def _require_stated_epsilon(self, plan: Plan, model: object) -> None:
        """Refuse a pilot with the default ε. Without a task, a dry run asks the sites whether they would evaluate."""
        require_stated_epsilon(plan.privacy, plan.rounds, has_test_data=plan.evaluation.every > 0)
        if not has_default_epsilon(plan.privacy):
            return
        if hasattr(model, "outline_evaluation"):
            has_test_data = model.outline_evaluation().has_held_out
        else:
            from .review import would_evaluate  # imports the server's plan checks

            has_test_data = self.call(lambda stub: would_evaluate(stub, plan))
        require_stated_epsilon(plan.privacy, plan.rounds, has_test_data=has_test_data)

    def _resolve_query(self, query: QuerySummary | str, *, strict: bool = False) -> str:
        return _resolve(query, self.queries, "query", "foedus analytics ls", strict=strict)

    def _change(self, run: RunSummary | str, action: str) -> RunSummary:
        request = operations_pb2.ChangeRunRequest(run=self.resolve(run, strict=True), action=action)
        return self.call(lambda stub: stub.ChangeRun(request))

    def _run_query(
        self, query: QuerySource, warn: Callable[[str], None], progress: Callable[[str], None] = log.info
    ) -> QueryDetails:
        requested = load_query(query)
        message = self.call(lambda stub: run_query(stub, requested, note=warn, progress=progress))
        coarser = fit_quantiles(requested, (site.reason for site in message.sites))
        if message.state == "failed" and coarser.digest != requested.digest:
            warn(
                "without [noise], max_counters in the sites' policies allows only coarser quantiles; "
                "retrying the query at a lower resolution"
            )
            message = self.call(lambda stub: run_query(stub, coarser, note=warn))
        require_answered(message)
        if requested.questions:  # the results of analyses hold this warning
            for warning in extensions.analytics.warn_of_undefined(requested):
                warn(warning)
        return message

    async def _follow(
        self, id: str, reconnect_seconds: float, notify: Callable[[], None], warn: Callable[[str], None]
    ) -> AsyncGenerator[Event, None]:
        last: RunSummary | None = None
        lost: float | None = None
        while True:
            try:
                async with operator.operations(OperatorHome(self.home)) as stub:
                    async for event in stub.WatchRun(operations_pb2.RunRequest(run=last.id if last else id)):
                        last, lost = event.run, None
                        if event.name.startswith(("round_", "run_", "watch_")):
                            notify()
                        yield event
                if last is not None and last.ended:
                    return
                raise ConnectionFailed(
                    f"the server ended the watch while run {last.id} was {last.state}" if last else "the watch ended",
                    hint=f"once the server has restarted, run 'foedus run watch {last.id if last else id}'",
                )
            except ConnectionFailed as error:
                waited = 0.0 if lost is None else time.monotonic() - lost
                if last is None or waited >= reconnect_seconds or isinstance(error, PeerUntrusted | VersionMismatch):
                    raise
                if lost is None:
                    lost = time.monotonic()
                    warn(f"{error}; reconnecting for up to {reconnect_seconds:g} s")
            await asyncio.sleep(RETRY_SECONDS)


def _describe_hold(run: RunSummary) -> str:
    """Return why a run cannot go on until a person acts, or ""."""
    if run.state == "paused":
        return f"run {run.id} is paused: {run.reason}"
    return f"run {run.id} is {run.reason}" if NOTHING_SPENT in run.reason and not run.ended else ""


class _ApprovalReminder:
    """Warns once if a run has waited ``APPROVAL_SECONDS`` for approvals. A site that approves by itself is faster."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self._warn = warn
        self._timer: asyncio.TimerHandle | None = None

    def update(self, run: RunSummary) -> None:
        if run.ended or not awaits_approval(run.reason):
            self.close()
        elif self._timer is None:
            line = f"run {run.id} waits for approvals, as 'foedus run show {run.id}' lists. {HOW_TO_APPROVE}"
            self._timer = asyncio.get_running_loop().call_later(APPROVAL_SECONDS, self._warn, line)

    def close(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None


def raise_if_failed(run: RunSummary) -> None:
    """Raise RoundFailed if a run has failed or was stopped."""
    if run.state in ("failed", "stopped"):
        hint = describe_next_step(run) if run.state == "failed" else ""
        raise RoundFailed(f"run {run.id} {run.state}: {run.reason}", hint=hint)


def describe_next_step(run: RunSummary) -> str:
    """Return the advice for a failed run. An evaluation that has begun cannot be resumed."""
    if run.only_evaluates and run.round:
        return "once the cause is fixed, submit it again; --dry-run first shows whether the sites accept it"
    return describe_resume(run.id)


def describe_resume(id: str) -> str:
    """Return the advice for a failed run."""
    return f"once the cause is fixed, continue with 'foedus run resume {id}'"


def _require_no_model(model: object, skip: Collection[str]) -> None:
    if model is not None or skip:
        raise ConfigError("a tabular plan builds its own initial model", hint="omit --task, --model and --skip")


def _load_submission(
    plan: PlanSource, model: ModelFactory | Model | str | os.PathLike[str] | None, scratch: Path
) -> tuple[Plan, Path]:
    """Return the validated plan and the path of its model. A model in memory is written to the folder ``scratch``."""
    checked, named = load_plan(plan, model.name if isinstance(model, ModelFactory) else None)
    if isinstance(model, ModelFactory):
        require_dp_sgd_support(checked, model)
    checked = adopt_best_metric(checked, describe_ported(model))
    source = model.initial(checked.seed) if isinstance(model, ModelFactory) else model or named
    if source is None and checked.task == TABULAR_TASK and checked.trains:
        raise ConfigError(
            "this plan was derived from a tabular plan, and cannot be submitted itself",
            hint="change and submit the plan that has the [tabular] table",
        )
    if source is None:
        raise ConfigError(
            f"{plan if isinstance(plan, str | os.PathLike) else 'the plan'}: model is missing",
            hint="pass --task FILE.py:NAME to build it, pass --model FILE, or set model in the plan",
        )
    return checked, _store_model(source, scratch)


def _store_model(source: object, scratch: Path) -> Path:
    if isinstance(source, Model):
        return write_model(scratch / "initial.safetensors", source, durable=False).path
    if isinstance(source, str | os.PathLike):
        return Path(source).expanduser()
    raise ConfigError(
        f"the model is a {type(source).__name__}, expected a task, a Model or the path of a model file or checkpoint",
        hint="pass the task itself, not its torch module or the function that creates the task",
    )


def _resolve(
    item: RunSummary | QuerySummary | str,
    list_items: Callable[[], Iterable[RunSummary | QuerySummary]],
    kind: str,
    list_command: str,
    *,
    strict: bool,
) -> str:
    """Return an item's id or id prefix. The server knows runs and queries only by id."""
    if not isinstance(item, str):
        return item.id
    if re.fullmatch("[0-9a-f]{12}", item):
        return item
    names = {one.id: one.name for one in list_items()}
    key = resolve_name(item, names, kind, strict=strict)
    if re.fullmatch("[0-9a-f]*", key):  # the server also knows the queries that it no longer lists
        return key
    if any(id.startswith(key) for id in names):
        return key
    raise NotFound(f"no {kind} has the name or id {key[:64]!r}", hint=f"'{list_command}' lists them")
