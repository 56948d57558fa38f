"""Convert another tool's checkpoint on the operator's machine, using the sites' description of the task's model.

Sites contribute no weights. A description counts only if a majority of them gives it, so that a Byzantine site cannot
decide which tensor goes where.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path

from ...errors import ConfigError
from ...models.interchange.adapted import is_adapted
from ...models.interchange.assembly import assemble_model
from ...models.interchange.checkpoint import Checkpoint, is_foedus_model, open_checkpoint
from ...models.interchange.matching import match_checkpoint
from ...models.interchange.schema import ModelSchema
from ...models.modelfile import ModelFile, write_model
from ...plan import Plan
from ...protos.v1 import operations_pb2
from .stub import OperationsStub

CONNECT_SECONDS = 60.0  # default wait for sites that are not connected
POLL_SECONDS = 0.25
MAX_LISTED_SITES = 5
CONVERT_LOCALLY = "run 'foedus task init TASK FILE --model SOURCE' where the task is installed, and submit FILE"

Warn = Callable[[str], None]


class _NoSchema(Exception):
    """Too few sites have described the task."""


async def prepare_initial_model(
    stub: OperationsStub,
    plan: Plan,
    source: Path,
    scratch: Path,
    *,
    skip: Collection[str],
    wait_seconds: float,
    warn: Warn,
) -> Path:
    """Return the file to upload: ``source`` if foedus wrote it, or else its conversion in the folder ``scratch``.

    Raises:
        ConfigError: The checkpoint is invalid, or the sites do not describe the task or disagree about it.
        LayoutMismatch: The checkpoint does not match the task.
    """
    if await asyncio.to_thread(is_adapted, source):
        raise ConfigError(
            "the model was adapted at a site and is not private, so foedus does not upload it",
            hint="if the server and all sites may learn about that site's records, submit a copy from "
            "'foedus task init TASK FILE --model SOURCE --allow-upload'",
        )
    if is_foedus_model(source) and not skip:
        return source
    checkpoint = await asyncio.to_thread(open_checkpoint, source)
    try:
        schema = await _learn_schema(stub, plan, wait_seconds, warn)
    except _NoSchema as error:
        with suppress(ConfigError):
            if not skip and ModelFile.open(source):
                warn(f"{error}, so {source} is submitted unchecked: all of its tensors are trained, in its order")
                return source
        hint = f"start the sites and submit again, or {CONVERT_LOCALLY}"
        raise ConfigError(f"{source} must be matched to the task's model, but {error}", hint=hint) from None
    return await asyncio.to_thread(_convert, checkpoint, schema, scratch / "initial", plan.seed, skip, warn)


def choose_schema(schemas: Mapping[str, ModelSchema], num_voters: int) -> tuple[ModelSchema, list[str]] | None:
    """Return the schema of more than half of ``num_voters`` and the sites that give another, or None if there is none.

    Each digest has its own vote, because a frozen tensor that is drawn at random can differ between machines.
    """
    groups: dict[str, list[str]] = defaultdict(list)
    for site, schema in schemas.items():
        groups[schema.model_copy(update={"digests": {}, "state_sha256": ""}).to_json()].append(site)
    agreeing = max(groups.values(), key=len, default=[])
    if 2 * len(agreeing) <= num_voters:
        return None
    votes = Counter(pair for site in agreeing for pair in schemas[site].digests.items())
    digests = dict(pair for pair, count in votes.items() if 2 * count > num_voters)
    # A site with another state objects in its review.
    states = Counter(filter(None, (schemas[site].state_sha256 for site in agreeing)))
    update = {"digests": digests, "state_sha256": max(states, key=states.__getitem__, default="")}
    return schemas[agreeing[0]].model_copy(update=update), sorted(schemas.keys() - agreeing)


def _convert(
    checkpoint: Checkpoint, schema: ModelSchema, path: Path, seed: int, skip: Collection[str], warn: Warn
) -> Path:
    match = match_checkpoint(schema, checkpoint, skip)
    write_model(path, assemble_model(schema, match, seed=seed), durable=False)
    for warning in match.warnings:
        warn(warning)
    return path


async def _learn_schema(stub: OperationsStub, plan: Plan, seconds: float, warn: Warn) -> ModelSchema:
    worker = plan.split.worker if plan.split else ""
    fewest = await (_wait_for_worker(stub, worker, seconds) if worker else _wait_for_sites(stub, plan, seconds))
    schemas: dict[str, ModelSchema] = {}
    refusals: dict[str, str] = {}
    chosen, num_ignored = None, 0
    call = stub.DescribeTask(operations_pb2.DescribeTaskRequest(task=plan.task, split_worker=worker))
    try:
        async for reply in call:
            if not worker and not plan.cohort.admits(reply.site):
                num_ignored += 1
                continue
            try:
                schemas[reply.site] = _parse_reply(reply)
            except ConfigError as error:
                refusals[reply.site] = str(error)
            num_voters = max(fewest, reply.num_asked - len(refusals) - num_ignored)
            chosen = choose_schema(schemas, num_voters)
            if chosen and 2 * list(schemas.values()).count(chosen[0]) > num_voters:  # no reply can change it now
                break
    finally:
        call.cancel()
    if chosen is None and num_ignored:  # the ignored replies may have come last
        chosen = choose_schema(schemas, max(fewest, len(schemas)))
    if chosen:
        if chosen[1]:
            warn(f"task {plan.task!r} has another model at {', '.join(chosen[1][:MAX_LISTED_SITES])}")
        return chosen[0]
    if schemas and choose_schema(schemas, len(schemas)) is None:
        listed = ", ".join(sorted(schemas)[:MAX_LISTED_SITES])
        raise ConfigError(
            f"the sites disagree about the model of task {plan.task!r}: {listed}",
            hint=f"install the same task and libraries at all sites, or {CONVERT_LOCALLY}",
        )
    reasons = "".join(f"; {site}: {reason}" for site, reason in sorted(refusals.items())[:MAX_LISTED_SITES])
    raise _NoSchema(f"too few sites described task {plan.task!r} ({len(schemas)} of {fewest // 2 + 1} needed{reasons})")


def _parse_reply(reply: operations_pb2.SiteSchema) -> ModelSchema:
    if not reply.schema_json:
        raise ConfigError(reply.refusal)
    return ModelSchema.from_json(reply.schema_json)


async def _wait_for_worker(stub: OperationsStub, worker: str, seconds: float) -> int:
    """Wait until the split worker is connected, and return the number of replies to expect."""
    deadline = time.monotonic() + seconds
    while True:
        members = await stub.ListSites(operations_pb2.ListSitesRequest())
        connected = [member.connected for member in members if member.name == worker and member.state == "active"]
        if any(connected):
            return 1
        if not connected or time.monotonic() >= deadline:
            raise _NoSchema(f"the split worker {worker!r}, which describes the task, is not connected")
        await asyncio.sleep(POLL_SECONDS)


async def _wait_for_sites(stub: OperationsStub, plan: Plan, seconds: float) -> int:
    """Wait until most of the plan's smallest cohort is connected, or no more sites can come. Return its size."""
    deadline = time.monotonic() + seconds
    while True:
        members = await stub.ListSites(operations_pb2.ListSitesRequest())
        sites = [member for member in members if member.role == "site" and member.state == "active"]
        sites = [site for site in sites if plan.cohort.admits(site.name)]
        offering = sum(site.connected and plan.task in site.tasks for site in sites)
        offline = sum(not site.connected for site in sites)
        fewest: int = min(plan.cohort.minimum, offering + offline)
        if 2 * offering > fewest or not offline or time.monotonic() >= deadline:
            return fewest
        await asyncio.sleep(POLL_SECONDS)
