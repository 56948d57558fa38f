"""Signing of an operator's requests, so that sites can check who asked without trusting the server."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Collection
from contextlib import suppress

from ...core import extensions
from ...core.configuration import validate_json
from ...core.protections import MODES
from ...errors import ConfigError
from ...models.layout import Layout
from ...plan import Plan
from ...privacy.pki.certificates import read_identity
from ...privacy.submitters.key_store import KeyStore
from ...privacy.submitters.sealed_keys import SealedKey
from ...privacy.submitters.source import TaskSource
from ...privacy.submitters.statements import (
    AmendRequest,
    ExtendRequest,
    QueryRequest,
    Request,
    RunRequest,
    Statement,
    hash_tabular,
    sign_statement,
)
from ...protos.v1 import operations_pb2
from .credentials import OperatorHome
from .stub import OperationsStub


class Signer:
    """Signs requests with the key in an operator's folder."""

    def __init__(self, home: OperatorHome, stub: OperationsStub) -> None:
        self._home, self._stub = home, stub

    async def sign_run(
        self,
        plan_json: str,
        stated: Collection[str],
        layout: Layout,
        tabular_json: str = "",
        source: TaskSource | None = None,
    ) -> bytes:
        """Sign a plan in the form that the server will store.

        The plan is fitted here, because signing the server's result would let the server choose the settings.
        """
        from ...planning.resolver import resolve  # slow to import

        listed = await self._stub.ListSites(operations_pb2.ListSitesRequest())
        active = [one for one in listed if (one.role, one.state) == ("site", "active")]
        names = [one.name for one in active if not one.without_data]
        study, plan = secrets.token_hex(6), None
        with suppress(ConfigError):  # the server explains the error, or has a plugin that this machine lacks
            plan = validate_json(Plan, plan_json, "the plan")
            num_sites = sum(map(plan.cohort.admits, names))
            spec = await asyncio.to_thread(resolve, plan, num_sites, layout, stated=stated, calibrate=False)
            plan_json = spec.plan.model_dump_json()
        sealed_key = None
        if plan is not None and plan.mode.hides_model:
            sealed_key = await extensions.homomorphic.create_run_key(self._home, self._stub, study, plan.cohort)
        return self._sign(
            RunRequest(plan_json=plan_json), study, tabular_json=tabular_json, sealed_key=sealed_key, source=source
        )

    def sign_query(self, query: extensions.analytics.Query, tabular_json: str = "") -> bytes:
        """Sign a query with its purpose."""
        request = QueryRequest(
            sha256=query.digest.hex(), purpose=query.purpose, approval_reference=query.approval_reference
        )
        return self._sign(request, tabular_json=tabular_json)

    async def sign_change(
        self, run: str, request: AmendRequest | ExtendRequest, source: TaskSource | None = None
    ) -> bytes:
        """Sign a change of the run whose id starts with ``run``. Return empty bytes if the run is unsigned."""
        shown = await self._stub.ShowRun(operations_pb2.RunRequest(run=run))
        if not shown.statement_sha256 or not shown.id.startswith(run):
            return b""
        sealed_key = None
        added = request.add_sites if isinstance(request, AmendRequest) else ()
        if added and (mode := MODES.get(shown.plan["protection"])) and mode.hides_model:
            sealed_key = await extensions.homomorphic.share_run_key(self._home, self._stub, shown.id, added)
        return self._sign(request, shown.id, previous=shown.statement_sha256, sealed_key=sealed_key, source=source)

    def _sign(
        self,
        request: Request,
        study: str = "",
        *,
        previous: str = "",
        tabular_json: str = "",
        sealed_key: SealedKey | None = None,
        source: TaskSource | None = None,
    ) -> bytes:
        identity = read_identity(self._home.read_certificate())
        statement = Statement(
            federation=identity.federation,
            study=study or secrets.token_hex(6),
            submitter=identity.name,
            signed_at=time.time(),
            request=request,
            previous=previous,
            tabular_sha256=hash_tabular(tabular_json),
            sealed_key=sealed_key,
            source=source,
        )
        return sign_statement(statement, self._home.read_key()).to_bytes()


def has_run_key(home: OperatorHome, run: str) -> bool:
    """Return whether this operator holds a run's key."""
    return KeyStore(home.run_keys).locate(run).exists()
