"""The submitters in ``foedus roster sign`` and ``show``: the operators whose signatures sites can verify."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from ...core.output import table
from ...errors import ConfigError, ProtocolError
from ...privacy.pki.identity import is_name
from ..api.messages import MemberDetails
from ..storage.members import LOCAL_ORIGIN, MemberState, OperatorRole


@dataclass(frozen=True, slots=True)
class SubmitterDraft:
    """The next list of submitters. All mappings go from names to key fingerprints.

    Attributes:
        before: The submitters that this roster key signed with the current roster.
        after: The submitters to sign.
        on_server: The operators that are left out because the server made their keys.
    """

    before: Mapping[str, str] = field(default_factory=dict)
    after: Mapping[str, str] = field(default_factory=dict)
    on_server: Mapping[str, str] = field(default_factory=dict)

    def include(self, names: Collection[str]) -> SubmitterDraft:
        """Return the draft with these operators too, or raise ConfigError if one cannot submit."""
        known = {**self.on_server, **self.after}
        if unknown := sorted({*names} - known.keys()):
            raise ConfigError(
                f"{unknown[0]!r:.70} is not an active operator who may submit", hint="see 'foedus server sites'"
            )
        left_out = {name: key for name, key in self.on_server.items() if name not in names}
        return SubmitterDraft(self.before, {name: known[name] for name in sorted(known.keys() - left_out)}, left_out)

    def describe(self) -> list[dict[str, str]]:
        """List the submitters with their change since the current roster, followed by those removed."""
        rows = [(name, key, "" if self.before.get(name) == key else "new") for name, key in self.after.items()]
        rows += [(name, key, "gone") for name, key in self.before.items() if self.after.get(name) != key]
        return [{"name": name, "key_sha256": key, "change": change} for name, key, change in rows]

    def format(self) -> str:
        """Format the draft for review before signing."""
        rows = [(row["name"], row["key_sha256"], row["change"] or "unchanged") for row in self.describe()]
        lines = [table(("SUBMITTER", "FINGERPRINT", "CHANGE"), rows)] if rows else []
        advice = f"Submit as {next(iter(self.after))}" if self.after else "Invite a researcher"
        lines += [
            f"Sites show studies from the account {name!r} as unverified, because the server made its key and could "
            f"sign with it. {advice}, or pass --submitter {name}."
            for name in self.on_server
        ]
        return "\n".join(lines)


def draft_submitters(members: Iterable[MemberDetails], before: Mapping[str, str]) -> SubmitterDraft:
    """Propose the active administrators and researchers who made their own keys or are already listed.

    Raises:
        ProtocolError: The server lists an invalid name or key.
    """
    after, on_server = {}, {}
    for member in sorted(members, key=lambda one: one.name):
        if (
            member.role != "operator"
            or member.state != MemberState.ACTIVE
            or member.operator_role == OperatorRole.VIEWER
        ):
            continue
        if not (is_name(member.name) and re.fullmatch("[0-9a-f]{64}", member.key_sha256)):
            raise ProtocolError(f"the server lists the operator {member.name!r:.70} with an invalid name or key")
        if member.origin == LOCAL_ORIGIN and before.get(member.name) != member.key_sha256:
            on_server[member.name] = member.key_sha256
        else:
            after[member.name] = member.key_sha256
    return SubmitterDraft(before, after, on_server)


def format_submitters(keys: Mapping[str, str], signature: str) -> str:
    """Format the published submitters. ``signature`` says who signed the list."""
    if not keys:
        return "no submitters: sites show every study as unverified"
    return f"submitters, {signature}\n{table(('SUBMITTER', 'KEY'), keys.items())}"
