"""The operator's upload of a plan and its initial model."""

from __future__ import annotations

import asyncio
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import suppress
from pathlib import Path

import grpc

from ...core.class_names import format_names
from ...core.files import sha256_file
from ...errors import ConfigError, ConnectionFailed, CorruptTransfer
from ...models.layout import Layout
from ...models.modelfile import ModelFile, write_with_labels
from ...plan import Plan, drop_derived_limits
from ...planning.effects import list_stated_keys
from ...privacy.submitters.source import TaskSource
from ...protos.link import find_estimate
from ...protos.status import from_rpc_error
from ...protos.striping import open_upload
from ...protos.v1 import operations_pb2
from .messages import RunDetails
from .signing import Signer
from .stub import OperationsStub

HEALTH_CHECK = "/grpc.health.v1.Health/Check"
WRITE_FAILED = "Internal error from Core"  # grpc.aio reports this in place of the server's status
MIN_STRIPED_BYTES = 16 << 20  # a smaller model is sent before further connections would be ready


def find_signer(stub: OperationsStub) -> Signer | None:
    """Return the signer of a connection. A stub that a program made by itself has none, and sends unsigned requests."""
    return Signer(stub.home, stub) if stub.home else None


def serialise_plan(plan: Plan) -> tuple[str, list[str]]:
    """Return a plan as the server receives it: as JSON, with the keys that its author has set."""
    stated = sorted(list_stated_keys(drop_derived_limits(plan)))
    plan = plan.model_copy(update={"secure": plan.resolve_secure_defaults()})  # a copied plan was not validated
    return plan.model_dump_json(exclude={"model"}), stated


async def upload_submission(
    stub: OperationsStub, plan: Plan, model: Path, *, tabular_json: str = "", source: TaskSource | None = None
) -> RunDetails:
    """Submit a plan with the model file ``model``, and return the new run."""
    file = await asyncio.to_thread(ModelFile.open, model)
    if not file.layout.labels and not file.layout.base_state:
        return await _upload(stub, plan, model, file.layout, tabular_json, source)
    with tempfile.TemporaryDirectory(prefix="foedus-") as scratch:
        plain = await asyncio.to_thread(write_with_labels, file, (), Path(scratch, "initial.safetensors"))
        return await _upload(stub, plan, plain, file.layout, tabular_json, source)


async def _upload(
    stub: OperationsStub, plan: Plan, model: Path, layout: Layout, tabular_json: str, source: TaskSource | None
) -> RunDetails:
    size = model.stat().st_size
    sha256 = await asyncio.to_thread(sha256_file, model)
    plan_json, stated = serialise_plan(plan)
    signer = find_signer(stub)
    signature = await signer.sign_run(plan_json, stated, layout, tabular_json, source) if signer else b""
    header = operations_pb2.SubmitMessage(
        header=operations_pb2.SubmitHeader(
            plan_json=plan_json,
            model_bytes=size,
            model_sha256=sha256,
            stated_keys=stated,
            signature=signature,
            tabular_json=tabular_json,
            labels_json=format_names(layout.labels),
            base_state=layout.base_state,
        )
    )
    try:
        return await _send(stub, header, model)
    except grpc.aio.AioRpcError as error:
        if error.details() == WRITE_FAILED:
            # gRPC loses a refusal that arrives during a write, such as that of an oversized model. Ask for it again.
            try:
                await stub.SubmitRun(iter([header]))
            except grpc.aio.AioRpcError as refusal:
                if not isinstance(from_rpc_error(refusal), CorruptTransfer):
                    raise refusal from None
        raise


async def _send(stub: OperationsStub, header: operations_pb2.SubmitMessage, model: Path) -> RunDetails:
    size = header.header.model_bytes
    channel = stub.channel if stub.home and size >= MIN_STRIPED_BYTES else None
    if channel is not None:
        await _measure_round_trip(channel)

    def read(_offset: int, next_bytes: Callable[[], int]) -> Iterator[bytes]:
        with model.open("rb") as file:
            while data := file.read(next_bytes()):
                yield data

    async with open_upload(channel, size, read, lambda _: None) as sender:

        async def messages() -> AsyncIterator[operations_pb2.SubmitMessage | bytes]:
            yield header
            async for message in sender.messages():
                yield message

        sender.start(0)
        reply = stub.SubmitRun(messages(), metadata=sender.metadata)
        sender.abort = reply.call.cancel
        try:
            return await reply
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            if sender.read_error is not None:
                raise ConfigError(f"{model} cannot be read: {sender.read_error.strerror}") from None
            raise ConnectionFailed("a connection broke during the model's upload", hint="submit it again") from None


async def _measure_round_trip(channel: grpc.aio.Channel) -> None:
    with suppress(grpc.aio.AioRpcError):  # the submission reports any error
        for _ in range(1 if channel.get_state() is grpc.ChannelConnectivity.READY else 2):  # the first call connects
            sent = time.monotonic()
            await channel.unary_unary(HEALTH_CHECK, None, None)(b"")
            find_estimate(channel).record_round_trip(time.monotonic() - sent)
