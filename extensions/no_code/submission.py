"""Submission of a tabular plan: federated statistics, then an ordinary run. This is the operator's code.

A submission keeps no state. Repeating it finds its queries and its run on the server, and so spends nothing twice.
"""

from __future__ import annotations

import asyncio
import json
import logging
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from ...core.configuration import validate
from ...core.extensions import TABULAR_TASK
from ...core.parameters import STATISTICS
from ...core.site_names import require_known_sites
from ...errors import RESTART_HINT, ConfigError, TooFewSites
from ...models.modelfile import write_model
from ...plan import MIN_MASKED_SITES, Cohort, Plan
from ...planning.amendment import AMENDED_TABLES, NOTICE_PREFIX
from ...planning.check.verdict import resolve_or_suggest
from ...planning.resolver import resolve
from ...protos.v1 import operations_pb2
from ...server.api import operator
from ...server.api.initial_model import CONNECT_SECONDS, POLL_SECONDS
from ...server.api.messages import QueryDetails, RunDetails
from ...server.api.queries import read_answers, run_query, show_query, wait_for_query
from ...server.api.results import QuerySummary
from ...server.api.stub import OperationsStub, require_same_version
from ...stored_plans import read_stored_plan
from ..analytics.query import Query
from .conventions import CONVENTIONS, Conventions, compare_conventions, count_changed_tables
from .plan import TabularPlan
from .recipe import build_run, describe_privacy, draft_plan
from .statistics import (
    Statistics,
    build_budget_check,
    build_change_check,
    build_convention_checks,
    describe_flow,
    draft_queries,
    gather_statistics,
)

log = logging.getLogger(__name__)

_JOIN = "each site runs 'foedus site data add FILE' and 'foedus site up'"
_FEWER_SITES = "add a site, or train a task with code, which also works with two sites: see 'foedus new'"

Report = Callable[[str], None]


def check_tabular_plan(plan: TabularPlan, num_sites: int) -> None:
    """Raise ConfigError if the server would refuse the plan's run, whatever the statistics are."""
    if num_sites < MIN_MASKED_SITES:
        raise ConfigError(
            f"a tabular plan needs {MIN_MASKED_SITES} or more sites for its securely aggregated statistics, "
            f"but has {num_sites}",
            hint=_FEWER_SITES,
        )
    draft = validate(Plan, draft_plan(plan, num_sites), f"the plan {plan.name!r}")
    trial = resolve_or_suggest(draft, num_sites).plan
    if trial.cohort.sites_needed > num_sites:
        raise ConfigError(f"the plan needs {trial.cohort.sites_needed} sites, but {num_sites} have a table")


async def submit_tabular(
    stub: OperationsStub,
    plan: TabularPlan,
    *,
    wait_seconds: float = CONNECT_SECONDS,
    warn: Report = log.warning,
    note: Report = log.info,
    review: Callable[[OperationsStub, TabularPlan, list[str]], Awaitable[None]] | None = None,
) -> RunDetails:
    """Gather the plan's statistics from all sites with a registered table, then start its run and return it.

    If the same private run is unfinished, return that one instead, and resume it if it has failed.

    Args:
        stub: A connection from ``operations``.
        plan: The plan.
        wait_seconds: Longest wait for sites that are not connected.
        warn: Receives findings about the columns and the sites.
        note: Receives a line about each query and about the privacy loss.
        review: Checks the plan among its sites before the first statistics are charged.

    Raises:
        ConfigError: The plan is invalid or does not suit the sites' columns, or an unfinished private run has its
            name and statistics but another plan.
        PolicyRefused: A site refuses a column, or its budget does not cover the whole plan. Nothing was spent.
        RoundFailed, TooFewSites: Sites are missing.
    """
    sites = await find_tabular_sites(stub, plan, wait_seconds, warn)
    reusable, unchecked_id = await _list_reusable(stub, plan, sites)
    check_ids = []
    if unchecked_id:
        pending = []
        with suppress(ConfigError):  # the statistics may show a fault that the sites have corrected since
            pending = await list_pending_queries(stub, plan, sites)
        query = build_change_check(plan, sites, unchecked_id, pending[0].reserve if pending else None)
        check = await _ask(stub, plan, query, None, note)
        check_ids.append(check.id)
        if num_changed := count_changed_tables(query, read_answers(check)):
            note(f"the tables of {num_changed} of the sites have changed, so the statistics are gathered again")
            reusable = []
    if review and not reusable:
        anew = plan.tabular.model_copy(update={"reuse_statistics": False})
        await review(stub, plan.model_copy(update={"tabular": anew}), sites)
    conventions, convention_ids = await _compare_sites(stub, plan, sites, reusable, note)
    check_ids += convention_ids
    for warning in conventions.warnings:
        warn(warning)
    statistics, query_ids = await _gather(stub, plan, sites, conventions, reusable, note)
    note(describe_flow(statistics, conventions))
    for warning in statistics.warnings:
        warn(warning)
    training, model = await asyncio.to_thread(build_run, plan, statistics, query_ids)
    if plan.privacy is not None:
        note(describe_privacy(training, statistics))
        fitted = await asyncio.to_thread(resolve, training, statistics.num_sites)
        if earlier := await find_unfinished(stub, fitted.plan):
            warn(f"run {earlier.id} has the same plan and is {earlier.state}, so it continues in place of a new run")
            if earlier.state in ("failed", "paused"):
                resumed = await stub.ChangeRun(operations_pb2.ChangeRunRequest(run=earlier.id, action="resume"))
                return replace(earlier, **vars(resumed))
            return earlier
        await _require_no_other_run(stub, plan, query_ids[0])
    training, model = await asyncio.to_thread(build_run, plan, statistics, [*query_ids, *check_ids])
    with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
        initial = write_model(Path(scratch) / "initial", model, durable=False).path
        return await operator.submit(stub, training, initial, tabular_json=_dump(plan))


async def find_tabular_sites(stub: OperationsStub, plan: TabularPlan, wait_seconds: float, warn: Report) -> list[str]:
    """Return the sites that take part in a tabular plan, or raise ConfigError or TooFewSites if it cannot run."""
    plan.require_stated_epsilon()
    await require_same_version(stub)
    sites = await _wait_for_sites(stub, plan, wait_seconds, warn)
    await asyncio.to_thread(check_tabular_plan, plan, len(sites))
    return sites


async def list_pending_queries(stub: OperationsStub, plan: TabularPlan, sites: list[str]) -> list[Query]:
    """Return what a submission would ask the sites, as far as that is known without asking them."""
    earlier = [one for one in (await _list_reusable(stub, plan, sites))[0] if one.state == "answered"]
    if await find_same_query(stub, next(gather_statistics(plan, sites)), earlier) is None:
        return await asyncio.to_thread(draft_queries, plan, sites)
    conventions, _ = await _compare_sites(stub, plan, sites, earlier, log.info)  # it only reads earlier answers
    survey = gather_statistics(plan, sites, conventions.text)
    try:
        query = next(survey)
        while id := await find_same_query(stub, query, earlier):
            query = survey.send(read_answers(await show_query(stub, id)))
    except StopIteration as finished:
        return [build_budget_check(plan, sites, finished.value)] if plan.privacy else []
    return [query]


async def _list_reusable(stub: OperationsStub, plan: TabularPlan, sites: list[str]) -> tuple[list[QuerySummary], str]:
    """Return the queries that a plan may reuse, and the ID of its first statistics if the tables must still match them.

    An unfinished private run is recognised by its queries, and keeps them.
    """
    if not plan.tabular.reuse_statistics:
        return [], ""
    runs = [run for run in await _list_unfinished(stub, plan.name) if RESTART_HINT not in run.reason]
    plans = [read_stored_plan(json.dumps(run.plan)) for run in runs]
    used = {id for one in plans if one.privacy for id in one.training.parameters.get(STATISTICS, ())}
    queries = await stub.ListQueries(operations_pb2.ListQueriesRequest())
    listed = sorted((one for one in reversed(queries) if one.state != "failed"), key=lambda one: one.id not in used)
    first_id = await find_same_query(stub, next(gather_statistics(plan, sites)), listed)
    first = next((one for one in listed if one.id == first_id), None)
    if first is None:
        return [], ""
    # Older statistics may describe another version of a table. The conventions precede the first statistics.
    kept = [one for one in listed if one.created >= first.created or one.id in used or one.name.startswith(CONVENTIONS)]
    return kept, first.id if first.state == "answered" and first.id not in used else ""


def _read_names(plan: TabularPlan) -> Cohort:
    """Return cohort settings with only the plan's ``sites`` and ``exclude``."""
    names = {key: value for key, value in plan.cohort.items() if key in ("sites", "exclude")}
    return validate(Cohort, names, f"[cohort] of the plan {plan.name!r}")


async def _wait_for_sites(stub: OperationsStub, plan: TabularPlan, seconds: float, warn: Report) -> list[str]:
    """Return the plan's connected sites that offer the task, once all are connected or the time is up."""
    cohort, deadline = _read_names(plan), time.monotonic() + seconds
    while True:
        members = await stub.ListSites(operations_pb2.ListSitesRequest())
        known = {member.name: member for member in members if member.role == "site"}
        require_known_sites("cohort.sites", cohort.sites, known)  # before any statistic spends privacy budget
        require_known_sites("cohort.exclude", cohort.exclude, known)
        sites = [site for name, site in known.items() if site.state == "active" and cohort.admits(name)]
        if not (offline := [site.name for site in sites if not site.connected]) or time.monotonic() >= deadline:
            break
        await asyncio.sleep(POLL_SECONDS)
    ready = sorted(site.name for site in sites if site.connected and TABULAR_TASK in site.tasks)
    lacking = [site.name for site in sites if site.connected and site.name not in ready]
    refused = [name for name in offline if known[name].attestation == "refused"]
    mismatched = {known[name].must_upgrade: [name] for name in offline if known[name].must_upgrade}
    reasons = {
        "not connected": [name for name in offline if name not in refused and not known[name].must_upgrade],
        **mismatched,
        "attestation refused": refused,
        "no table": lacking,
    }
    absent = [f"{', '.join(names)}: {why}" for why, names in reasons.items() if names]
    if len(ready) < MIN_MASKED_SITES:
        raise TooFewSites(
            "; ".join([f"{len(ready)} connected sites have a table, expected {MIN_MASKED_SITES} or more", *absent]),
            hint=_JOIN if absent else _FEWER_SITES,
        )
    if absent and plan.privacy is not None:  # the others could not spend their budgets again
        raise TooFewSites(
            f"some sites cannot take part, so nothing was spent; {'; '.join(absent)}",
            hint=f"{_JOIN}; to train without them, list them in the plan's cohort.exclude",
        )
    if absent:
        warn(f"continuing with {len(ready)} sites; {'; '.join(absent)}")
    return ready


async def _compare_sites(
    stub: OperationsStub, plan: TabularPlan, sites: list[str], earlier: list[QuerySummary], note: Report
) -> tuple[Conventions, list[str]]:
    """Return the sites' conventions and the IDs of their queries. Reused statistics keep their earlier comparison."""
    is_repeated = await find_same_query(stub, next(gather_statistics(plan, sites)), earlier) is not None
    answered, ids = [], []
    for query in build_convention_checks(plan, sites):
        earlier_id = None
        if is_repeated:  # a new query would reserve the whole ε again
            earlier_id = await find_same_query(stub, query, earlier)
            if earlier_id is None:
                return Conventions(), []
        shown = await _ask(stub, plan, query, earlier_id, note)
        answered.append((query, read_answers(shown)))
        ids.append(shown.id)
    return compare_conventions(plan, answered), ids


async def _gather(
    stub: OperationsStub,
    plan: TabularPlan,
    sites: list[str],
    conventions: Conventions,
    earlier: list[QuerySummary],
    note: Report,
) -> tuple[Statistics, list[str]]:
    """Return the statistics and the IDs of their queries."""
    survey, ids = gather_statistics(plan, sites, conventions.text), list[str]()
    try:
        query = next(survey)
        while True:
            earlier_id = await find_same_query(stub, query, earlier)
            if ids and not earlier_id and plan.privacy is not None:  # refuse before this query is charged
                await _require_no_other_run(stub, plan, ids[0])
            shown = await _ask(stub, plan, query, earlier_id, note)
            answers = read_answers(shown)
            reused = " (reused at no cost)" if earlier_id else ""
            num_columns = len({question.column for question in query.questions})
            note(f"statistics of {num_columns} columns at {answers.num_sites} sites: query {shown.id}{reused}")
            ids.append(shown.id)
            query = survey.send(answers)
    except StopIteration as finished:
        return finished.value, ids


async def find_same_query(stub: OperationsStub, query: Query, earlier: list[QuerySummary]) -> str | None:
    """Return the ID of the first of ``earlier`` that asks the same. Any researcher can give a query any name."""
    for id in (one.id for one in earlier if one.name == query.name):
        stored = Query.model_validate_json((await show_query(stub, id)).query_json)
        if stored.model_copy(update={"reserve": query.reserve}).digest == query.digest:
            return id
    return None


async def _ask(
    stub: OperationsStub, plan: TabularPlan, query: Query, earlier_id: str | None, note: Report
) -> QueryDetails:
    if earlier_id is None:
        return await run_query(stub, query, tabular_json=_dump(plan), note=note)
    return await wait_for_query(stub, await show_query(stub, earlier_id, 0.0), note)


def _dump(plan: TabularPlan) -> str:
    """Return the text by which the sites recognise a plan's queries and its run as one study.

    Read it with the context ``STORED``: it omits the defences that the plan lacks.
    """
    return plan.model_dump_json(exclude_defaults=True)


async def find_unfinished(stub: OperationsStub, plan: Plan) -> RunDetails | None:
    """Return a run that was submitted with this plan and has neither finished nor been stopped, if any."""
    return next((run for run in await _list_unfinished(stub, plan.name) if _has_plan(run, plan)), None)


async def _require_no_other_run(stub: OperationsStub, plan: TabularPlan, query_id: str) -> None:
    """Raise ConfigError if a run with the plan's name uses this query and can continue."""
    for run in await _list_unfinished(stub, plan.name):
        if run.state == "failed" and RESTART_HINT in run.reason:
            continue
        if query_id in read_stored_plan(json.dumps(run.plan)).training.parameters.get(STATISTICS, ()):
            raise ConfigError(
                f"run {run.id} is {run.state}, and has the same name and statistics but other settings; "
                "a second run would spend the privacy budget again",
                hint=f"let that run finish, after 'foedus run resume {run.id}' if it is paused or failed, or end it "
                f"with 'foedus run stop {run.id}' and submit again. To train both, give this plan another name",
            )


async def _list_unfinished(stub: OperationsStub, name: str) -> list[RunDetails]:
    runs = reversed(await stub.ListRuns(operations_pb2.ListRunsRequest()))
    ids = [run.id for run in runs if run.state not in ("finished", "stopped") and run.name == name]
    return [await stub.ShowRun(operations_pb2.RunRequest(run=id)) for id in ids]


def _has_plan(run: RunDetails, plan: Plan) -> bool:
    # An amended run is still the same run, and starting another would spend the privacy budget twice.
    amended = any(notice.code.startswith(NOTICE_PREFIX) for notice in run.notices)
    ignored = set(AMENDED_TABLES) if amended else None
    stored, wanted = (one.model_dump(exclude=ignored) for one in (read_stored_plan(json.dumps(run.plan)), plan))
    asked, needed = (set(one["training"].get("parameters", {}).pop(STATISTICS, ())) for one in (stored, wanted))
    return stored == wanted and asked >= needed  # the run may also list checks
