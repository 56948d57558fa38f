"""The check that a client and its server run the same minor version of foedus."""

from __future__ import annotations

from ...protos.v1 import operations_pb2
from ...protos.v1.operations_pb2_grpc import OperationsStub
from ...protos.versions import require_compatible


async def require_same_version(stub: OperationsStub) -> None:
    """Raise UpgradeRequired if the server runs another minor version. Call this before submitting or signing."""
    status = await stub.Status(operations_pb2.StatusRequest())
    require_compatible("the server", status.version, "this client")
