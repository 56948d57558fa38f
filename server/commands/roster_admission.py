"""The members that ``foedus roster sign --admit`` approves together with the roster."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from ...core.output import escape
from ...errors import RunStateError
from ...protos.v1 import operations_pb2, operations_pb2_grpc
from ..storage.members import LOCAL_ORIGIN, MemberState, OperatorRole


@dataclass(frozen=True, slots=True)
class Admission:
    """The members that are not active yet.

    Attributes:
        admitted: They are approved if the operator confirms the draft.
        left_out: They have not joined, or go on waiting.
    """

    admitted: tuple[operations_pb2.Site, ...] = ()
    left_out: tuple[operations_pb2.Site, ...] = ()

    def format(self) -> str:
        """Format the admission for review before signing."""
        lines = [_explain_absence(member) for member in self.left_out]
        if self.admitted:
            names = (f"{member.name} ({member.operator_role or member.role})" for member in self.admitted)
            lines.append(f"Signing admits {', '.join(names)}.")
        return "\n".join(map(escape, lines))

    async def approve(self, stub: operations_pb2_grpc.OperationsStub) -> None:
        """Approve the admitted members, or raise RunStateError if one has changed during the review."""
        if not self.admitted:
            return
        reply = await stub.ListSites(operations_pb2.ListSitesRequest())
        current = {_identify(one) for one in reply.sites if one.state in (MemberState.PENDING, MemberState.ACTIVE)}
        for member in self.admitted:
            if _identify(member) not in current:
                raise RunStateError(
                    f"{member.name!r} has changed during the review, so nobody was admitted",
                    hint="run the command again, and compare its fingerprint",
                )
        for member in self.admitted:
            await stub.ChangeSite(
                operations_pb2.ChangeSiteRequest(name=member.name, role=member.role, action="approve")
            )


def draft_admission(
    members: Iterable[operations_pb2.Site], *, admit: bool
) -> tuple[Admission, list[operations_pb2.Site]]:
    """Return the admission, and the server's list of members as it will be afterwards."""
    admitted, left_out, after = [], [], []
    for reported in members:
        member = operations_pb2.Site()
        member.CopyFrom(reported)
        after.append(member)
        if admit and _can_be_reviewed(member):
            member.state = MemberState.ACTIVE
            admitted.append(member)
        elif member.state in (MemberState.INVITED, MemberState.PENDING):
            left_out.append(member)
    return Admission(tuple(admitted), tuple(left_out)), after


def _identify(member: operations_pb2.Site) -> tuple[object, ...]:
    return member.name, member.role, member.operator_role, member.key_sha256, member.signing_key


def _can_be_reviewed(member: operations_pb2.Site) -> bool:
    """Return whether a member waits and will be in the draft. Nobody is admitted whose fingerprint is not shown."""
    if member.state != MemberState.PENDING:
        return False
    if member.role == "site":
        return bool(member.signing_key)
    if member.operator_role == OperatorRole.VIEWER:
        return False
    return bool(member.origin != LOCAL_ORIGIN)


def _explain_absence(member: operations_pb2.Site) -> str:
    if member.state == MemberState.INVITED:
        return f"{member.name} has not joined yet, and is left out until you sign again."
    command = f"foedus server sites approve {member.name}"
    if member.role != "site":
        return f"{member.name} waits for approval: {command} --as-operator"
    return f"{member.name} waits for approval, and is left out: pass --admit, or run '{command}'"
