"""Asynchronous calls of the Operations service, with protobuf results. ``server.api`` wraps them in a typed client."""

from __future__ import annotations

import asyncio
import hashlib
import json
import logging
import math
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import BinaryIO, TypeVar

import grpc

from ... import __version__
from ...core import extensions
from ...core.blocking import run_blocking
from ...core.class_names import parse_names
from ...core.files import atomic_write, sha256_file, write
from ...core.overwrite import draft_file
from ...core.protections import MODES
from ...errors import (
    ConfigError,
    ConnectionFailed,
    Corrupt,
    CorruptTransfer,
    FoedusError,
    NotFound,
    PolicyRefused,
    RoundFailed,
    ServerUnreachable,
    error_classes,
)
from ...models.base_state import BaseState
from ...models.card import write_card
from ...models.kinds import describe_tabular_model, read_class_names
from ...models.modelfile import ModelFile, write_with_labels
from ...plan import Plan
from ...privacy.pki.certificates import new_request, renew_at
from ...privacy.submitters.statements import AmendRequest, ExtendRequest
from ...protos.invitation import Invitation
from ...protos.locator import ServerLocator
from ...protos.status import from_rpc_error
from ...protos.v1 import enrolment_pb2, enrolment_pb2_grpc, operations_pb2, operations_pb2_grpc
from .credentials import OperatorHome
from .initial_model import CONNECT_SECONDS, prepare_initial_model
from .messages import append_round, parse_results, read_run
from .signing import has_run_key
from .submission_upload import ChannelStub, find_signer, upload_submission
from .versions import require_same_version

log = logging.getLogger(__name__)

T = TypeVar("T")

WAIT_SECONDS = 2.0  # timeout of one long poll for a query, and so the delay with which a wait for approval is reported
PROGRESS_SECONDS = 10.0
MISSING_MODEL_HINT = "pass --task FILE.py:NAME to build it, pass --model FILE, or set model in the plan"
MAX_LISTED_REFUSALS = 3  # per error message
REFRESH_SECONDS = 60.0  # between a process's requests for the servers' addresses, which count against the rate limit

_refreshed: dict[Path, float] = {}  # operator's folder -> monotonic time of the last such request


@asynccontextmanager
async def operations(home: OperatorHome) -> AsyncIterator[operations_pb2_grpc.OperationsStub]:
    """Connect to the Operations service and yield its stub. gRPC errors are converted to foedus errors.

    Args:
        home: The operator's credentials. The certificate is renewed if it is due.

    Raises:
        ServerUnreachable: No server responds, or another server has taken over during the block.
    """
    await home.recover()
    locator = home.locate()
    channel = await locator.connect()
    try:
        async with _track_servers(home, locator, channel):
            await _renew_if_due(home, channel)
            yield ChannelStub(channel, home)
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error) from None
    finally:
        await channel.close(None)


@asynccontextmanager
async def _track_servers(home: OperatorHome, locator: ServerLocator, channel: grpc.aio.Channel) -> AsyncIterator[None]:
    """Interrupt the block if a standby takes over. If none is known, ask alongside the block whether there is one."""
    left, refreshed = locator.current, _refreshed.get(home.folder, -REFRESH_SECONDS)
    is_due = not locator.has_standby and time.monotonic() - refreshed >= REFRESH_SECONDS
    refresh = asyncio.create_task(locator.refresh(channel) if is_due else asyncio.sleep(0))

    async def watch() -> None:
        await asyncio.wait([refresh])
        await locator.wait_for_takeover()
        interruption.reschedule(0)

    watcher = asyncio.create_task(watch())
    try:
        async with asyncio.timeout(None) as interruption:
            yield
        watcher.cancel()
        if is_due:
            await refresh
            _refreshed[home.folder] = time.monotonic()
    except TimeoutError:
        if not interruption.expired():
            raise
        raise ServerUnreachable(
            f"the server at {left} stopped answering, and the one at {locator.current} has taken over",
            hint="check whether the request took effect, and repeat it otherwise",
        ) from None
    finally:
        watcher.cancel()
        refresh.cancel()
        await asyncio.wait([watcher, refresh])


def ask(folder: Path, question: Callable[[operations_pb2_grpc.OperationsStub], Awaitable[T]]) -> T:
    """Connect with the credentials in ``folder`` and run ``question(stub)`` from synchronous code."""

    async def call() -> T:
        async with operations(OperatorHome(folder)) as stub:
            return await question(stub)

    return run_blocking(call())


async def invite(
    stub: operations_pb2_grpc.OperationsStub, request: operations_pb2.InviteRequest, roster_key: bytes = b""
) -> tuple[Invitation, float]:
    """Create an invitation and return it with its expiry. The roster key comes from the caller, never the server."""
    reply = await stub.Invite(request)
    invitation = Invitation.decode(reply.invitation)
    if request.role != "site":
        roster_key = b""
    return replace(invitation, roster_key=roster_key), reply.expires_unix_seconds


async def submit(
    stub: operations_pb2_grpc.OperationsStub,
    plan: Plan,
    model: Path,
    *,
    skip: Collection[str] = (),
    wait_seconds: float = CONNECT_SECONDS,
    warn: Callable[[str], None] = log.warning,
    tabular_json: str = "",
) -> operations_pb2.Run:
    """Upload a plan and its initial model, and return the new run.

    Args:
        stub: A connection from ``operations``.
        plan: The run's plan.
        model: A model file of foedus, or a checkpoint: another safetensors file, a ``save_pretrained`` folder or a peft
            adapter folder. A checkpoint is converted in a temporary folder, as the sites describe the task's model.
        skip: Patterns of tensor names to leave out of a checkpoint, such as ``["classifier.*"]``.
        wait_seconds: Longest wait for the sites to connect, if ``model`` is a checkpoint.
        warn: Receives a line about each group of tensors that is new or unused. By default it is logged.
        tabular_json: The tabular plan from which ``plan`` was derived, if any.

    Raises:
        ConfigError: The model is invalid, or too few sites describe the task.
        LayoutMismatch: The checkpoint does not match the task.
        UpgradeRequired: The server runs another minor version of foedus.
    """
    with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
        patterns = [skip] if isinstance(skip, str) else skip
        path = await prepare_initial_model(
            stub, plan, model, Path(scratch), skip=patterns, wait_seconds=wait_seconds, warn=warn
        )
        await require_same_version(stub)  # only now, so that a mistake in a file is found without a server
        return await upload_submission(stub, plan, path, tabular_json=tabular_json)


async def show(
    stub: operations_pb2_grpc.OperationsStub, run: str, *, compared_only: bool = False
) -> operations_pb2.Run:
    """Return a run with its rounds, which are at least as recent as the run's state.

    Args:
        stub: A connection from ``operations``.
        run: The run's id, or a unique prefix of it.
        compared_only: Ask only for the rounds that the verdict compares.
    """
    result: operations_pb2.Run = await stub.ShowRun(operations_pb2.RunRequest(run=run))
    async for message in stub.ListRounds(operations_pb2.RunRequest(run=result.id, compared_only=compared_only)):
        append_round(result, message)
    return result


async def extend(
    stub: operations_pb2_grpc.OperationsStub,
    run: str,
    rounds: int,
    *,
    target: float | None = None,
    exceed_epsilon: bool = False,
) -> operations_pb2.Run:
    """Continue a finished run with its optimizer state, rule state and privacy account, and return it.

    Args:
        stub: A connection from ``operations``.
        run: The run's id, or a unique prefix of it.
        rounds: Number of rounds to add after the last completed one.
        target: New ``evaluation.target``. Without it, a target that the run has reached is removed.
        exceed_epsilon: Allow the run's ε to exceed the plan's ``target_epsilon``. The noise level never changes.

    Raises:
        RunStateError: The run is not finished.
        ConfigError: An argument is invalid, or the run would exceed a target ε without ``exceed_epsilon``.
        Corrupt: The run's stored state is missing or damaged.
    """
    if not 0 < rounds < 1 << 32:
        raise ConfigError(f"cannot add {rounds} rounds to a run")
    await require_same_version(stub)
    request = operations_pb2.ExtendRunRequest(
        run=run, rounds=rounds, target=target, exceed_epsilon=exceed_epsilon, version=__version__
    )
    if (signer := find_signer(stub)) and (target is None or math.isfinite(target)):  # the server explains the rest
        change = ExtendRequest(rounds=rounds, target=target, exceed_epsilon=exceed_epsilon)
        request.signature = await signer.sign_change(run, change)
    extended: operations_pb2.Run = await stub.ExtendRun(request)
    return extended


async def amend(
    stub: operations_pb2_grpc.OperationsStub,
    run: str,
    *,
    add_sites: Collection[str] = (),
    remove_sites: Collection[str] = (),
    quorum: int | None = None,
    limits: Mapping[str, float] | None = None,
) -> operations_pb2.AmendRunReply:
    """Change a run's sites, quorum or time limits, and return the run with a notice of the changes.

    Args:
        stub: A connection from ``operations``.
        run: The run's id, or a unique prefix of it.
        add_sites: Names of the sites to add.
        remove_sites: Names of the sites to remove.
        quorum: New ``cohort.quorum``.
        limits: New time limits, by their key in ``[cohort]``.

    Raises:
        RunStateError: The run has finished or was stopped.
        ConfigError: The amendment is invalid or cannot run. The run is unchanged.
        UpgradeRequired: The server runs another minor version of foedus.
    """
    if quorum is not None and not 0 < quorum < 1 << 32:
        raise ConfigError(f"the quorum is {quorum}, expected a number of sites of at least 1")
    await require_same_version(stub)
    added, removed = ([names] if isinstance(names, str) else names for names in (add_sites, remove_sites))
    request = operations_pb2.AmendRunRequest(
        run=run, add_sites=added, remove_sites=removed, quorum=quorum, limits=limits, version=__version__
    )
    if signer := find_signer(stub):
        finite = {key: value if math.isfinite(value) else None for key, value in request.limits.items()}
        change = AmendRequest(add_sites=tuple(added), remove_sites=tuple(removed), quorum=quorum, limits=finite)
        request.signature = await signer.sign_change(run, change)
    reply: operations_pb2.AmendRunReply = await stub.AmendRun(request)
    return reply


async def delete(stub: operations_pb2_grpc.OperationsStub, run: str) -> operations_pb2.DeleteRunReply:
    """Delete the models, state and history of a run that has ended, and return its ``id`` and ``freed_bytes``.

    Args:
        stub: A connection from ``operations``.
        run: The run's id, or a unique prefix of it.

    Raises:
        RunStateError: The run is queued, running or paused.
    """
    reply: operations_pb2.DeleteRunReply = await stub.DeleteRun(operations_pb2.RunRequest(run=run))
    return reply


async def show_query(
    stub: operations_pb2_grpc.OperationsStub, id: str, wait_seconds: float = 0.0
) -> operations_pb2.Query:
    """Return a query with its results and participants, waiting up to ``wait_seconds`` for it to end."""
    result = operations_pb2.Query()
    request = operations_pb2.QueryRequest(query=id, wait_seconds=wait_seconds)
    async for message in stub.ShowQuery(request):
        result.MergeFrom(message)
    return result


async def run_query(
    stub: operations_pb2_grpc.OperationsStub,
    query: extensions.analytics.Query,
    *,
    tabular_json: str = "",
    note: Callable[[str], None] = log.warning,
    progress: Callable[[str], None] = log.info,
) -> operations_pb2.Query:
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
    request = operations_pb2.SubmitQueryRequest(
        query_json=query.model_dump_json(), tabular_json=tabular_json, version=__version__
    )
    if signer := find_signer(stub):
        request.signature = signer.sign_query(query, tabular_json)
    result: operations_pb2.Query = await stub.SubmitQuery(request)
    result = await wait_for_query(stub, result, note, progress)
    result.purpose, result.approval_reference = query.purpose, query.approval_reference  # also if it is unsigned
    return result


async def _count_asked_sites(stub: operations_pb2_grpc.OperationsStub, query: extensions.analytics.Query) -> int:
    if query.sites is not None:
        return len(set(query.sites))
    members = (await stub.ListSites(operations_pb2.ListSitesRequest())).sites
    return sum((one.role, one.state) == ("site", "active") and not one.without_data for one in members)


async def wait_for_query(
    stub: operations_pb2_grpc.OperationsStub,
    result: operations_pb2.Query,
    note: Callable[[str], None],
    progress: Callable[[str], None] = log.info,
) -> operations_pb2.Query:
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


def read_answers(shown: operations_pb2.Query) -> extensions.analytics.Answers:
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


def read_results(shown: operations_pb2.Query) -> extensions.analytics.Results:
    """Return the results of a query's analyses. Raises the errors of ``require_answered``."""
    require_answered(shown)
    return parse_results(shown)


def require_answered(shown: operations_pb2.Query) -> None:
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


async def ask_query(
    stub: operations_pb2_grpc.OperationsStub, query: extensions.analytics.Query
) -> extensions.analytics.Answers:
    """Run a federated analytics query and return its results.

    Args:
        stub: A connection from ``operations``.
        query: The statistics to compute.

    Raises:
        PolicyRefused: The query failed and a site's policy refused it.
        RoundFailed: The query failed for another reason.
        ConnectionFailed: The server stopped. It resumes the query after a restart.
    """
    require_questions(query)
    return read_answers(await run_query(stub, query))


async def analyse_query(
    stub: operations_pb2_grpc.OperationsStub,
    query: extensions.analytics.Query,
    *,
    note: Callable[[str], None] = log.warning,
    progress: Callable[[str], None] = log.info,
) -> extensions.analytics.Results:
    """Run a query's analyses and return their results. Raises the errors of ``ask_query``."""
    if not query.analyses:
        raise ConfigError(f"the query {query.name!r} has questions, not analyses", hint="call query() instead")
    return read_results(await run_query(stub, query, note=note, progress=progress))


def require_questions(query: extensions.analytics.Query) -> None:
    """Raise ``ConfigError`` if a query has analyses, before it spends any privacy budget."""
    if query.analyses:
        raise ConfigError(f"the query {query.name!r} has analyses, not questions", hint="call analyse() instead")


async def fetch(stub: operations_pb2_grpc.OperationsStub, run: str, which: str, path: Path) -> str:
    """Download a run's "last", "best" or "initial" model to ``path`` atomically, and return the file's SHA-256.

    The file is whole if the server holds the frozen base. Otherwise it names the missing tensors by digest. The model
    of a homomorphic run is decrypted with the key in the operator's folder. Names and fingerprints are added last.

    Raises:
        CorruptTransfer: The download does not match the digest recorded for the run.
        NotFound: The run has no such model, or this operator lacks its key.
        Corrupt: An encrypted model is not the sum of the sites' uploads.
    """
    return await _fetch_file(stub, await stub.ShowRun(operations_pb2.RunRequest(run=run)), which, path)


async def fetch_with_card(
    stub: operations_pb2_grpc.OperationsStub, run: str, which: str, path: Path, *, overwrite: bool = False
) -> tuple[str, str]:
    """Like ``fetch``, but keep a file with other content, and write a card. Return the SHA-256, and a warning or ""."""
    from .card import build_card

    status = await stub.ShowRun(operations_pb2.RunRequest(run=run))
    with draft_file(path, overwrite=overwrite) as draft:
        sha256 = await _fetch_file(stub, status, which, draft)
    record = read_run(await show(stub, status.id)).to_json() | {"labels": read_class_names(path)}
    # The run may have advanced during the download, so the model's digest comes from the earlier status.
    card = build_card(record, getattr(status, f"{which}_sha256"), sha256, describe_tabular_model(path))
    return sha256, write_card(path, card)


async def _fetch_file(
    stub: operations_pb2_grpc.OperationsStub, status: operations_pb2.Run, which: str, path: Path
) -> str:
    sha256 = await _fetch_tensors(stub, status, which, path)
    labels, base_state = parse_names(status.labels_json), BaseState.from_json(status.base_state).to_json()
    if not labels and not base_state:
        return sha256
    await asyncio.to_thread(lambda: write_with_labels(ModelFile.open(path), labels, path, base_state))
    return await asyncio.to_thread(sha256_file, path)


async def _fetch_tensors(
    stub: operations_pb2_grpc.OperationsStub, status: operations_pb2.Run, which: str, path: Path
) -> str:
    mode = MODES.get(json.loads(status.plan_json or "{}").get("protection"))
    # With the key at hand, the server cannot pass off a model of its own by describing the run as unencrypted.
    has_key = isinstance(stub, ChannelStub) and has_run_key(stub.home, status.id)
    if which == "initial" or not (has_key or (mode is not None and mode.hides_model)):
        return await _download(stub, status, which, path)
    if not isinstance(stub, ChannelStub):
        raise ConfigError(f"run {status.id} is encrypted", hint="fetch its model through foedus.connect")
    key = extensions.homomorphic.require_run_key(stub.home, status.id)
    with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
        encrypted, initial = Path(scratch, "encrypted"), Path(scratch, "initial")
        await _download(stub, status, which, encrypted)
        if (header := extensions.homomorphic.read_encrypted_header(encrypted)) is None:
            raise NotFound(f"run {status.id} has no trained model yet")
        await _download(stub, status, "initial", initial)
        return await asyncio.to_thread(
            extensions.homomorphic.write_decrypted, key, encrypted, header, ModelFile.open(initial), path
        )


async def _download(
    stub: operations_pb2_grpc.OperationsStub, status: operations_pb2.Run, which: str, path: Path
) -> str:
    expected = {"last": status.last_sha256, "best": status.best_sha256, "initial": status.initial_sha256}.get(which, "")
    digest = hashlib.sha256()
    with atomic_write(path) as file:
        async for chunk in stub.FetchModel(operations_pb2.FetchModelRequest(run=status.id, which=which)):
            file.write(chunk.data)
            digest.update(chunk.data)
        file.flush()
        if expected and digest.hexdigest() != expected and await asyncio.to_thread(_hash_round_file, file) != expected:
            raise CorruptTransfer("the fetched model does not match the run's digest", hint="fetch it again")
    return digest.hexdigest()


def _hash_round_file(file: BinaryIO) -> str:
    """Return the digest by which a run with a large base identifies the model in ``file``, or "" if it is invalid."""
    try:
        return ModelFile.open(Path(file.name)).round_digest()
    except (ConfigError, Corrupt):
        return ""


async def _renew_if_due(home: OperatorHome, channel: grpc.aio.Channel) -> None:
    if renew_at(home.read_certificate()) > time.time():
        return
    request = new_request(home.read_key(), "operator")
    stub = enrolment_pb2_grpc.EnrolmentStub(channel)
    reply = await stub.Renew(enrolment_pb2.RenewRequest(request_pem=request.decode()))
    write(home.certificate, reply.certificate_pem)
