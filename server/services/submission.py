"""Run submission: a plan, followed by the initial model in chunks."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import shutil
from collections.abc import AsyncIterator
from functools import partial
from pathlib import Path

from ...core.configuration import validate_json
from ...core.files import storage_errors, sync_file
from ...errors import ConfigError, CorruptTransfer, DiskFull, MessageTooLarge, ProtocolError
from ...models.modelfile import ModelFile
from ...plan import AGREEMENT, ROBUST, Plan
from ...planning.check.verdict import resolve_or_suggest
from ...planning.notices.algorithm import check_site_features
from ...planning.resolver import resolve
from ...planning.rule_choice import is_party_to
from ...planning.validation import validate_initial_model
from ...privacy.submitters.statements import RunRequest, SignedStatement
from ...protos.bounds import require_digest
from ...protos.chunks import ChunkView
from ...protos.features import AGREEMENT_RULE, list_required_features
from ...protos.incoming import Admit, receive_next
from ...protos.v1 import operations_pb2
from ..federation import Federation
from ..flow_control.transfers import UploadSource
from ..notices import record_notice
from ..protection.earlier_runs import check_lineage, trace_lineage
from ..protection.repeated_starts import warn_of_repeated_start
from ..rounds.membership import require_named_sites
from ..storage.bases import require_no_model_as_tensor, scratch_files, split_model
from ..storage.blobs import WrittenFile
from ..storage.records import Run
from ..studies.proposals import validate_tabular
from .signatures import claim_id, read_signature, record_signature

MAX_PLAN_BYTES = 256 << 10


async def receive_submission(
    fed: Federation, requests: AsyncIterator[operations_pb2.SubmitMessage], source: UploadSource, submitter: str = ""
) -> Run:
    """Receive and validate a plan and its initial model, then store the run of the operator ``submitter`` as queued.

    Raises:
        ProtocolError: The stream lacks a header or stalls.
        MessageTooLarge: The plan or the model exceeds the server's limit.
        ConfigError: The plan is invalid, or the model does not suit it.
        CorruptTransfer: The model does not match the size or digest in the header.
        DiskFull, StoreError: The model or the run cannot be stored.
    """
    first = await receive_next(requests)
    if first is None or first.WhichOneof("body") != "header":
        raise ProtocolError("a run submission must begin with its header")
    header = first.header
    if len(header.plan_json) > MAX_PLAN_BYTES:
        raise MessageTooLarge(f"the plan has {len(header.plan_json)} bytes, at most {MAX_PLAN_BYTES} are allowed")
    submitted = validate_json(Plan, header.plan_json, "the plan")
    signed = read_signature(fed, header.signature, "run")
    if submitted.mode.hides_model and not (signed and signed.statement.sealed_key):
        raise ConfigError(
            f"protection {submitted.protection!r} needs a key from the submitter",
            hint="submit with 'foedus run submit' or foedus.connect, of release 0.3.0 or later",
        )
    validate_tabular(header.tabular_json)
    require_named_sites(fed, submitted.cohort)
    num_sites = sum(map(submitted.cohort.admits, fed.registry.active_sites() - fed.registry.hosts()))
    stated = frozenset(header.stated_keys)
    # A plan is refused before its model is uploaded. Only the notices and tuned steps need the layout.
    plan = (await asyncio.to_thread(resolve_or_suggest, submitted, num_sites, stated=stated)).plan
    if not plan.mode.hides_updates and plan.evaluation.is_pooled and fed.rosters.latest() is None:
        # Masked training waits for a roster. This run would not, and would spend privacy on metrics that nobody sees.
        raise ConfigError("evaluation.protection needs a roster of the sites", hint="run 'foedus roster sign'")
    outdated = _list_outdated(fed, plan, signed)
    sha256 = require_digest(header.model_sha256, "model_sha256")
    with scratch_files(fed.blobs, f"submitted-{secrets.token_hex(6)}") as scratch:
        await _receive(fed, scratch, header.model_bytes, sha256, requests, partial(fed.transfers.admit, source, None))
        await asyncio.to_thread(validate_initial_model, plan, scratch)
        layout = (await asyncio.to_thread(ModelFile.open, scratch)).layout
        spec = await asyncio.to_thread(
            resolve, submitted, num_sites, layout, stated=stated, calibrate=False, outdated=outdated
        )
        if plan.example_privacy is not None:  # it has no central DP, so it needs no calibration
            plan = spec.plan
        split = await asyncio.to_thread(split_model, WrittenFile(scratch, sha256))
        require_no_model_as_tensor(fed.runs.store, split)
        lineage = trace_lineage(fed, split.model.sha256)
        with fed.blobs.pin() as pins:
            stored = lineage.to_json() if lineage.runs else ""
            base = await split.add(pins)
            run = fed.runs.create(
                plan, split.model.sha256, id=claim_id(fed, signed), base_blobs=base, lineage=stored, submitter=submitter
            )
            fed.studies.save_tabular(run.id, header.tabular_json)
            record_signature(fed, run, signed)
    sessions = filter(None, map(fed.sessions.get, fed.available_to(run)))
    lacking = check_site_features(plan, {session.site: session.hello for session in sessions})
    for notice in (*spec.recorded_notices, *lacking, *check_lineage(plan, lineage)):
        record_notice(fed, run.id, notice)
    warn_of_repeated_start(fed, run)
    return run


def _list_outdated(fed: Federation, plan: Plan, signed: SignedStatement | None) -> list[str]:
    """Return the parties because of which a resolved plan must do without the rule "agreement" and its units."""
    if not _needs_agreement_feature(plan):
        return []
    committee = fed.rosters.latest_committee()
    candidates = committee.names if committee else ()
    parties = [site for site in fed.registry.active_sites() if is_party_to(plan, site, is_candidate=site in candidates)]
    sites = [site for site in parties if fed.sessions.lacks(site, AGREEMENT_RULE)]
    if sites or signed is None or not isinstance(signed.statement.request, RunRequest):
        return sites
    # A client of an earlier release has signed the fallback, and sites verify the run against that.
    fitted = validate_json(Plan, signed.statement.request.plan_json, "the signed plan")
    if fitted.aggregator.name == ROBUST or _needs_agreement_feature(fitted):
        return []
    return [signed.statement.submitter]


def _needs_agreement_feature(plan: Plan) -> bool:
    return plan.aggregator.name == AGREEMENT or AGREEMENT_RULE in list_required_features(plan)


async def _receive(
    fed: Federation,
    scratch: Path,
    size: int,
    sha256: str,
    requests: AsyncIterator[operations_pb2.SubmitMessage],
    admit: Admit,
) -> None:
    limit = fed.config.limits.max_model_bytes
    if size > limit:
        raise MessageTooLarge(
            f"the model has {size} bytes; the server's limits.max_model_bytes allows at most {limit}",
            hint="raise the limit, or leave pretrained weights at the sites with 'foedus task init --without-base'",
        )
    if shutil.disk_usage(scratch.parent).free < 2 * size:
        raise DiskFull(f"a model of {size} bytes does not fit on the server's disk")
    hasher, received = hashlib.sha256(), 0
    with storage_errors("storing the initial model"), scratch.open("wb") as file:
        async with admit(_view_chunks(requests), 0, size) as chunks:
            async for offset, data in chunks:
                if not data or offset != received or received + len(data) > size:
                    raise CorruptTransfer(f"the model's chunk at byte {offset} has the wrong offset or size")
                file.write(data)
                hasher.update(data)
                received += len(data)
    if received < size:
        raise CorruptTransfer(f"the upload of the initial model ended after {received} of {size} bytes")
    if hasher.hexdigest() != sha256:
        raise CorruptTransfer("the uploaded model does not match the digest in its header", hint="submit it again")
    with storage_errors("storing the initial model"):
        await asyncio.to_thread(sync_file, scratch)


async def _view_chunks(requests: AsyncIterator[operations_pb2.SubmitMessage]) -> AsyncIterator[ChunkView]:
    async for message in requests:
        if message.WhichOneof("body") != "chunk":
            return
        yield ChunkView(message.chunk.offset, memoryview(message.chunk.data))
