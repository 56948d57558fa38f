"""Detection of an older server's capabilities from its replies to an operator's client."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NoReturn

from grpc.aio import AioRpcError

from ...algorithms.auto_schedule import STATE_SCHEDULE
from ...core import extensions
from ...errors import AccessDenied, VersionMismatch
from ...plan import Plan
from ...protos.levels import SERVER, Level, read_level
from ...protos.status import from_rpc_error
from ...protos.v1 import operations_pb2
from ...protos.v1.operations_pb2_grpc import OperationsStub


def read_levels(server_level: int, sites: Iterable[operations_pb2.Site]) -> dict[str, Level]:
    """Return the levels of the server and of these sites. Servers before 0.6.0 state two features instead."""
    levels = {SERVER: read_level(server_level or Level.V0_5)}
    for site in sites:
        if site.level:
            levels[site.name] = read_level(site.level)
        elif not site.supports_agreement:
            levels[site.name] = Level.V0_3
        elif not site.supports_short_rounds:
            levels[site.name] = Level.V0_4
    return levels


def require_known_plan(plan: Plan, error: AioRpcError) -> None:
    """Raise VersionMismatch if a server has refused a plan because it is too old for it."""
    answer = str(from_rpc_error(error))
    if not plan.trains and "rounds: Input should be greater than 0" in answer:
        _ask_to_upgrade("this server is too old for a run that only evaluates", Level.V0_4)
    if plan.has_auto_schedule and "is not installed" in answer:
        _ask_to_upgrade("this server is too old to choose the rounds without DP", Level.V0_6, f", or {STATE_SCHEDULE}")
    lacks_schedule = "evaluation.first is not a known key" in answer or "privacy.example.tuned" in answer
    if plan.leaves_rounds_open and lacks_schedule:
        _ask_to_upgrade("this server is too old to choose the rounds", Level.V0_5, ", or set rounds = 6 in the plan")


def require_known_query(query: extensions.analytics.Query, error: AioRpcError) -> None:
    """Raise VersionMismatch if a server has refused a query because it is too old for it."""
    answer = str(from_rpc_error(error))
    if query.analyses and answer.startswith("the query: questions"):
        _ask_to_upgrade("the server cannot run analyses", Level.V0_3)
    if query.is_extended and answer.startswith("the query: "):
        _ask_to_upgrade("the server does not know where, derive, event_value and adjust_for_site", Level.V0_4)


async def require_amendments(stub: OperationsStub, error: AioRpcError) -> None:
    """Raise VersionMismatch if an amendment has failed because the server lacks the call."""
    if await _lacks_call(stub, error, denied_roles=("researcher", "viewer")):
        _ask_to_upgrade("this server is too old to amend a run", Level.V0_3, "; its runs continue")


async def require_dry_runs(stub: OperationsStub, error: AioRpcError) -> None:
    """Raise VersionMismatch if a dry run has failed because the server lacks the call."""
    if await _lacks_call(stub, error, denied_roles=("viewer",)):
        advice = ", or use 'foedus plan check' and 'foedus site preview'"
        _ask_to_upgrade("this server is too old for a dry run, and nothing was submitted", Level.V0_4, advice)


async def _lacks_call(stub: OperationsStub, error: AioRpcError, denied_roles: tuple[str, ...]) -> bool:
    if not isinstance(from_rpc_error(error), AccessDenied | VersionMismatch):
        return False
    # A server denies the methods that it does not know. A caller without any access fails here too.
    return (await stub.Status(operations_pb2.StatusRequest())).operator_role not in denied_roles


def _ask_to_upgrade(cause: str, level: Level, advice: str = "") -> NoReturn:
    raise VersionMismatch(cause, hint=f"upgrade it to foedus {level.release} or newer{advice}") from None
