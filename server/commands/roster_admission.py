"""The members that ``foedus roster sign --admit`` approves together with the roster."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace

from ...core.output import escape
from ...errors import RunStateError
from ...protos.v1 import operations_pb2
from ..api.messages import MemberDetails
from ..api.stub import OperationsStub
from ..storage.members import LOCAL_ORIGIN, MemberState, OperatorRole


@dataclass(frozen=True, slots=True)
class Admission:
    """The members that are not active yet.

    Attributes:
        admitted: They are approved if the operator confirms the draft.
        left_out: They have not joined, or go on waiting.
    """

    admitted: tuple[MemberDetails, ...] = ()
    left_out: tuple[MemberDetails, ...] = ()

    def format(self) -> str:
        """Format the admission for review before signing."""
        lines = [_explain_absence(member) for member in self.left_out]
        if self.admitted:
            names = (f"{member.name} ({member.operator_role or member.role})" for member in self.admitted)
            lines.append(f"Signing admits {', '.join(names)}.")
        return "\n".join(map(escape, lines))

    async def approve(self, stub: OperationsStub) -> None:
        """Approve the admitted members, or raise RunStateError if one has changed during the review."""
        if not self.admitted:
            return
        members = await stub.ListSites(operations_pb2.ListSitesRequest())
        current = {_identify(one) for one in members if one.state in (MemberState.PENDING, MemberState.ACTIVE)}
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


def draft_admission(members: Iterable[MemberDetails], *, admit: bool) -> tuple[Admission, list[MemberDetails]]:
    """Return the admission, and the server's list of members as it will be afterwards."""
    admitted, left_out, after = [], [], []
    for member in members:
        is_admitted = admit and _can_be_reviewed(member)
        after.append(replace(member, state=MemberState.ACTIVE) if is_admitted else member)
        if is_admitted:
            admitted.append(after[-1])
        elif member.state in (MemberState.INVITED, MemberState.PENDING):
            left_out.append(member)
    return Admission(tuple(admitted), tuple(left_out)), after


def _identify(member: MemberDetails) -> tuple[object, ...]:
    return member.name, member.role, member.operator_role, member.key_sha256, member.signing_key


def _can_be_reviewed(member: MemberDetails) -> bool:
    """Return whether a member waits and will be in the draft. Nobody is admitted whose fingerprint is not shown."""
    if member.state != MemberState.PENDING:
        return False
    if member.role == "site":
        return bool(member.signing_key)
    if member.operator_role == OperatorRole.VIEWER:
        return False
    return bool(member.origin != LOCAL_ORIGIN)


def _explain_absence(member: MemberDetails) -> str:
    if member.state == MemberState.INVITED:
        return f"{member.name} has not joined yet, and is left out until you sign again."
    command = f"foedus server sites approve {member.name}"
    if member.role != "site":
        return f"{member.name} waits for approval: {command} --as-operator"
    return f"{member.name} waits for approval, and is left out: pass --admit, or run '{command}'"
