"""Who asked for a study, as far as a site can tell without trusting the server."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Final

from ...core import extensions
from ...errors import ConfigError, ProtocolError
from ...plan import Plan
from ...stored_plans import read_stored_plan
from .changes import list_unsigned_keys
from .roster import SubmitterRoster
from .statements import AmendRequest, ExtendRequest, QueryRequest, RunRequest, SignedStatement

_MAX_LISTED_KEYS: Final = 4
_DIFFERS: Final = "the plan differs from the signed one in"
OTHER_ROUNDS: Final = f"{_DIFFERS} rounds"  # all else is verified, as after a restore that has added lost rounds


@dataclass(frozen=True, slots=True)
class Attribution:
    """A study's submitter and purpose. Unless it is ``verified``, the server may have made up every field.

    Attributes:
        submitter: Name of the operator who submitted the study, or "" if it is unsigned.
        reason: Why the study is not verified.
        changed_by: Names of the operators who amended or extended it.
        signed_at: Unix time of the submission, by the submitter's clock.
        signed_rounds: The rounds of a verified run before any extension, and otherwise 0.
        first_rounds: The same rounds, whether or not the run is verified.
        changed_at: Unix time of the latest statement, by its signer's clock, or 0 if there is none.
    """

    submitter: str = ""
    verified: bool = False
    reason: str = ""
    purpose: str = ""
    approval_reference: str = ""
    changed_by: tuple[str, ...] = ()
    signed_at: float | None = None
    signed_rounds: int = 0
    first_rounds: int = 0
    changed_at: float = 0.0

    @property
    def label(self) -> str:
        """The submitter's name, followed by the result of the verification."""
        return f"{self.submitter or 'unknown'} ({'verified' if self.verified else f'unverified: {self.reason}'})"


UNSIGNED: Final = Attribution(reason="the study is not signed")


@dataclass(frozen=True, slots=True)
class Study:
    """A run or query as the server presents it to a site of ``federation``."""

    federation: str
    id: str
    settings: Plan | extensions.analytics.Query
    tabular_sha256: str = ""


def attribute(study: Study, statements: Sequence[bytes], submitters: SubmitterRoster | None) -> Attribution:
    """Verify a study's statements against a list of submitters whose signature the caller has checked."""
    unsigned = replace(UNSIGNED, purpose=study.settings.purpose, approval_reference=study.settings.approval_reference)
    try:
        chain = [SignedStatement.from_bytes(data) for data in statements]
    except ProtocolError:
        return replace(unsigned, reason="the signature cannot be read")
    if not chain:
        return unsigned
    first, *changes = (signed.statement for signed in chain)
    described = first.request if isinstance(first.request, QueryRequest) else study.settings
    reason = _check_signers(chain, submitters) or find_mismatch(study, chain)
    first_rounds = 0
    if isinstance(first.request, RunRequest):
        with suppress(ConfigError):
            first_rounds = _read_plan(first.request, study).rounds
    return Attribution(
        submitter=first.submitter,
        verified=not reason,
        reason=reason,
        purpose=described.purpose,
        approval_reference=described.approval_reference,
        changed_by=tuple(dict.fromkeys(change.submitter for change in changes)),
        signed_at=first.signed_at,
        signed_rounds=0 if reason else first_rounds,
        first_rounds=first_rounds,
        changed_at=max(signed.statement.signed_at for signed in chain),
    )


def find_mismatch(study: Study, chain: Sequence[SignedStatement]) -> str:
    """Return why one or more statements do not describe this study, or "" if they do. Checks no signature."""
    first, *later = (signed.statement for signed in chain)
    if any((one.federation, one.study) != (study.federation, study.id) for one in (first, *later)):
        return "the signature belongs to another study"
    if first.tabular_sha256 != study.tabular_sha256:
        return "the tabular plan differs from the signed one"
    if not isinstance(study.settings, Plan):
        is_signed = isinstance(first.request, QueryRequest) and first.request.sha256 == study.settings.digest.hex()
        return "" if is_signed and not later else "the query differs from the signed one"
    changes = [one.request for one in later if isinstance(one.request, AmendRequest | ExtendRequest)]
    is_linked = all(after.statement.previous == before.digest for before, after in pairwise(chain))
    if not isinstance(first.request, RunRequest) or len(changes) < len(later) or not is_linked:
        return "the signatures are incomplete or out of order"
    try:
        signed_plan = _read_plan(first.request, study)
    except ConfigError:
        return "the signed plan cannot be read"
    if signed_plan.retired != study.settings.retired:  # the comparison below cannot see retired keys
        return f"{_DIFFERS} a retired key"
    keys = list_unsigned_keys(signed_plan, changes, study.settings)
    return f"{_DIFFERS} {', '.join(keys[:_MAX_LISTED_KEYS])}" if keys else ""


def _read_plan(request: RunRequest, study: Study) -> Plan:
    """Return the signed plan, with its schedule for the head if the study has settled on that."""
    plan = read_stored_plan(request.plan_json, "the signed plan")
    if isinstance(study.settings, Plan) and study.settings.trains_only_head:
        return plan.with_only_head()
    return plan


def _check_signers(chain: Sequence[SignedStatement], submitters: SubmitterRoster | None) -> str:
    """Return why a statement is not signed by a submitter on the roster, or "" if all are."""
    for signed in chain:
        name = signed.statement.submitter
        if not signed.is_intact:
            return "the signature is invalid"
        unlisted = f"the roster does not list {name} as a submitter"
        if submitters is None:
            return unlisted
        if name not in submitters.keys:
            return unlisted
        if submitters.keys[name] != signed.key_sha256:
            return f"the roster lists another key for {name}"
    return ""
