"""Run submission: a plan, followed by the initial model in chunks."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import shutil
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from ...algorithms.tuning.run_structure import states_structure
from ...core.class_names import parse_names
from ...core.configuration import validate_json
from ...core.files import storage_errors, sync_file
from ...errors import ConfigError, CorruptTransfer, DiskFull, MessageTooLarge, ProtocolError
from ...models.base_state import BaseState
from ...models.layout import Layout
from ...models.modelfile import ModelFile
from ...plan import Plan
from ...planning.check.verdict import resolve_or_suggest
from ...planning.layers import check_frozen_start
from ...planning.notices.algorithm import check_site_features
from ...planning.resolver import RunSpec, resolve
from ...planning.validation import validate_initial_model
from ...privacy.lineage import Lineage
from ...protos.bounds import require_digest, require_model_size
from ...protos.chunks import ChunkView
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
from ..storage.records import Notice, Run
from ..studies.proposals import validate_tabular
from ..studies.verdict import states_no_size
from .signatures import claim_id, read_signature, record_signature

MAX_PLAN_BYTES = 256 << 10


@dataclass(frozen=True, slots=True)
class Submission:
    """A plan that the server accepts, before its model is known.

    Attributes:
        submitted: The plan as it arrived, of which the author has set the keys ``stated``.
        plan: The plan fitted to ``num_sites`` sites, with its noise calibrated.
    """

    submitted: Plan
    stated: frozenset[str]
    num_sites: int
    plan: Plan

    @property
    def waits_for_all(self) -> bool:
        """Whether the author asks for all sites, or states no cohort size."""
        cohort = self.submitted.cohort
        return cohort.wait_for == "all" or (states_no_size(cohort) and "cohort.minimum" not in self.stated)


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
    submitted = read_plan(header.plan_json)
    signed = read_signature(fed, header.signature, "run")
    if submitted.mode.hides_model and not (signed and signed.statement.sealed_key):
        raise ConfigError(
            f"protection {submitted.protection!r} needs a key from the submitter",
            hint="submit with 'foedus run submit' or foedus.connect",
        )
    validate_tabular(header.tabular_json)
    labels = parse_names(header.labels_json)
    base_state = BaseState.from_json(header.base_state).to_json()
    submission = await check_submission(fed, submitted, header.stated_keys)  # before the model is uploaded
    sha256 = require_digest(header.model_sha256, "model_sha256")
    with scratch_files(fed.blobs, f"submitted-{secrets.token_hex(6)}") as scratch:
        await _receive(fed, scratch, header.model_bytes, sha256, requests, partial(fed.transfers.admit, source, None))
        await asyncio.to_thread(validate_initial_model, submission.plan, scratch)
        layout = (await asyncio.to_thread(ModelFile.open, scratch)).layout
        spec = await fit_to_model(submission, layout)
        plan = spec.plan
        frozen = list(check_frozen_start(plan, base_state))
        split = await asyncio.to_thread(split_model, WrittenFile(scratch, sha256))
        require_no_model_as_tensor(fed.runs.store, split)
        lineage = trace_lineage(fed, split.model.sha256)
        with fed.blobs.pin() as pins:
            stored = lineage.to_json() if lineage.runs else ""
            base = await split.add(pins)
            run = fed.runs.create(
                plan,
                split.model.sha256,
                id=claim_id(fed, signed),
                base_blobs=base,
                lineage=stored,
                submitter=submitter,
                waits_for_all=submission.waits_for_all,
            )
            fed.studies.save_tabular(run.id, header.tabular_json)
            fed.studies.save_labels(run.id, labels)
            fed.studies.save_base_state(run.id, base_state)
            record_signature(fed, run, signed)
    for notice in (*list_submission_notices(fed, spec, lineage), *frozen):
        record_notice(fed, run.id, notice)
    warn_of_repeated_start(fed, run)
    return run


def read_plan(plan_json: str) -> Plan:
    """Parse a submitted plan, or raise ConfigError or MessageTooLarge."""
    if len(plan_json) > MAX_PLAN_BYTES:
        raise MessageTooLarge(f"the plan has {len(plan_json)} bytes, at most {MAX_PLAN_BYTES} are allowed")
    return validate_json(Plan, plan_json, "the plan")


async def check_submission(fed: Federation, submitted: Plan, stated_keys: Iterable[str]) -> Submission:
    """Fit a plan to the federation, or raise ConfigError."""
    if states_structure(submitted.algorithm):
        raise ConfigError("a plan cannot set algorithm.structure", hint="remove it; a task can declare its head")
    require_named_sites(fed, submitted.cohort)
    num_sites = sum(map(submitted.cohort.admits, fed.registry.active_sites() - fed.registry.hosts()))
    stated = frozenset(stated_keys)
    plan = (await asyncio.to_thread(resolve_or_suggest, submitted, num_sites, stated=stated)).plan
    if not plan.mode.hides_updates and plan.evaluation.is_pooled and fed.rosters.latest() is None:
        # Masked training waits for a roster. This run would not, and would spend privacy on metrics that nobody sees.
        raise ConfigError("evaluation.protection needs a roster of the sites", hint="run 'foedus roster sign'")
    return Submission(submitted, stated, num_sites, plan)


async def fit_to_model(submission: Submission, layout: Layout) -> RunSpec:
    """Return what a run stores, or raise ConfigError. Only the notices and the schedule depend on the layout."""
    spec = await asyncio.to_thread(
        resolve, submission.submitted, submission.num_sites, layout, stated=submission.stated, calibrate=False
    )
    if submission.plan.example_privacy is not None or layout.needs_scale:  # without central DP, nothing is calibrated
        return spec
    fitted = {"evaluation": spec.plan.evaluation, "training": spec.plan.training}
    return replace(spec, plan=submission.plan.model_copy(update=fitted))


def list_submission_notices(fed: Federation, spec: RunSpec, lineage: Lineage) -> list[Notice]:
    """Return the notices that a run records at submission, which its plan alone does not imply."""
    plan = spec.plan
    sites = filter(plan.cohort.admits, fed.available(plan.task, peers=plan.gossip is not None))
    sessions = filter(None, map(fed.sessions.get, sites))
    lacking = check_site_features(plan, {session.site: session.hello for session in sessions})
    return [*spec.recorded_notices, *lacking, *check_lineage(plan, lineage)]


async def _receive(
    fed: Federation,
    scratch: Path,
    size: int,
    sha256: str,
    requests: AsyncIterator[operations_pb2.SubmitMessage],
    admit: Admit,
) -> None:
    require_model_size(size, fed.config.limits.max_model_bytes)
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
