"""Submit a federated analytics query, and wait for its results."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from dataclasses import replace

import grpc

from ...core import extensions
from ...errors import (
    ConfigError,
    ConnectionFailed,
    FoedusError,
    PolicyRefused,
    RoundFailed,
    error_classes,
)
from ...protos.status import from_rpc_error
from ...protos.v1 import operations_pb2
from .messages import QueryDetails
from .stub import OperationsStub, require_same_version
from .submission_upload import find_signer

log = logging.getLogger(__name__)

WAIT_SECONDS = 2.0  # timeout of one long poll for a query, and so the delay with which a wait for approval is reported
PROGRESS_SECONDS = 10.0
MAX_LISTED_REFUSALS = 3  # per error message


async def show_query(stub: OperationsStub, id: str, wait_seconds: float = 0.0) -> QueryDetails:
    """Return a query with its results and participants, waiting up to ``wait_seconds`` for it to end."""
    return await stub.ShowQuery(operations_pb2.QueryRequest(query=id, wait_seconds=wait_seconds))


async def run_query(
    stub: OperationsStub,
    query: extensions.analytics.Query,
    *,
    tabular_json: str = "",
    note: Callable[[str], None] = log.warning,
    progress: Callable[[str], None] = log.info,
) -> QueryDetails:
    """Submit a query and wait until it is answered or has failed.

    Raises:
        ConnectionFailed: The server stopped. It resumes the query after a restart.
    """
    await require_same_version(stub)
    if query.analyses:
        extensions.analytics.check_submission(query)
    # The sites check min_sites, so it is set before signing.
    query = extensions.analytics.fit_to_sites(query, await _count_asked_sites(stub, query))
    query = extensions.analytics.add_misfit_counts(query)
    request = operations_pb2.SubmitQueryRequest(query_json=query.model_dump_json(), tabular_json=tabular_json)
    if signer := find_signer(stub):
        request.signature = signer.sign_query(query, tabular_json)
    result = await wait_for_query(stub, await stub.SubmitQuery(request), note, progress)
    return replace(result, purpose=query.purpose, approval_reference=query.approval_reference)  # also if it is unsigned


async def _count_asked_sites(stub: OperationsStub, query: extensions.analytics.Query) -> int:
    if query.sites is not None:
        return len(set(query.sites))
    members = await stub.ListSites(operations_pb2.ListSitesRequest())
    return sum((one.role, one.state) == ("site", "active") and not one.without_data for one in members)


async def wait_for_query(
    stub: OperationsStub,
    result: QueryDetails,
    note: Callable[[str], None],
    progress: Callable[[str], None] = log.info,
) -> QueryDetails:
    """Wait until a query has ended.

    ``note`` receives a line whenever it waits for other approvals than before, and if the wait is interrupted.
    ``progress`` receives a line about its analyses at most every ``PROGRESS_SECONDS``.
    """
    noted = reached = ""
    due = time.monotonic()
    try:
        while result.state not in ("answered", "failed"):
            if result.reason not in ("", noted):
                note(f"query {result.id} is {result.reason}")
            elif not result.reason and result.progress not in ("", reached) and time.monotonic() >= due:
                progress(f"query {result.id} is at {result.progress}")
                reached, due = result.progress, time.monotonic() + PROGRESS_SECONDS
            noted = result.reason
            result = await show_query(stub, result.id, WAIT_SECONDS)
    except grpc.aio.AioRpcError as error:
        typed = from_rpc_error(error)
        if isinstance(typed, ConnectionFailed):
            hint = f"the query resumes when the server restarts: 'foedus analytics show {result.id}'"
            raise ConnectionFailed(str(typed), hint=hint) from None
        raise typed from None
    except asyncio.CancelledError:
        note(
            f"query {result.id} continues on the server: get its results with 'foedus analytics show {result.id}', "
            f"or end it with 'foedus analytics cancel {result.id}'"
        )
        raise
    return result


def read_answers(shown: QueryDetails) -> extensions.analytics.Answers:
    """Return the results of a query's questions.

    Raises:
        PolicyRefused: The query failed and a site's policy refused it.
        RoundFailed: The query failed for another reason, or has not ended.
        ConfigError: The query has analyses.
    """
    require_answered(shown)
    if shown.results_json:
        raise ConfigError(f"query {shown.id} has analyses, not questions", hint="read it with show_query(id).results")
    return extensions.analytics.read_misfit_counts(extensions.analytics.Answers.from_json(shown.answer_json))


def require_answered(shown: QueryDetails) -> None:
    """Check that a query has results.

    Raises:
        PolicyRefused: The query failed and a site's policy refused it.
        RoundFailed: The query failed for another reason, or has not ended.
    """
    if shown.state == "answered":
        return
    refused = [site for site in shown.sites if site.verdict == "refused"]
    unnamed = [site for site in refused if f"{site.code}: {site.reason}" not in shown.reason]
    refusals = "".join(f"; {site.site}: {site.reason} ({site.code})" for site in unnamed[:MAX_LISTED_REFUSALS])
    if len(unnamed) > MAX_LISTED_REFUSALS:
        refusals += f"; and {len(unnamed) - MAX_LISTED_REFUSALS} more: 'foedus analytics show {shown.id}'"
    message = f"query {shown.id} {shown.state}: {shown.reason}{refusals}"
    if any(issubclass(error_classes().get(site.code, FoedusError), PolicyRefused) for site in refused):
        raise PolicyRefused(message)
    raise RoundFailed(message)
