"""Diagnosis of a round that lacks responses: which sites are missing, why, and whether waiting can help."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

from ...core.site_names import MAX_NAMED
from ...protos.messages import Phase
from ..federation import Federation
from ..monitoring.refusals import group_sites
from ..storage.members import Member, MemberState
from ..storage.records import Participation, Round, Verdict
from .objections import count_sites_needed, describe_refusal, is_permanent, is_policy_refusal

_ATTESTATION_REFUSED = "attestation refused; see 'foedus server sites ls'"


@dataclass(frozen=True, slots=True)
class Shortfall:
    """The sites that keep a round from finishing.

    Attributes:
        temporary: The reason for each site that may take part later.
        permanent: The reason for each site that is expected to refuse again.
        recoverable: Whether the round can finish once the temporarily unavailable sites are back.
        refusing: The sites in ``permanent`` whose policy refuses the work, or whose budget is spent.
        waiting: The sites in ``temporary`` that refuse only until an absent site is back.
        needs: The size of a round that each site in ``refusing`` asks for, if that would end its refusal.
    """

    temporary: Mapping[str, str]
    permanent: Mapping[str, str]
    recoverable: bool
    refusing: frozenset[str] = frozenset()
    waiting: frozenset[str] = frozenset()
    needs: Mapping[str, int] = field(default_factory=dict)

    @property
    def sites(self) -> dict[str, str]:
        """The reason for each missing site, sorted by name."""
        return dict(sorted({**self.temporary, **self.permanent}.items()))

    @property
    def culprits(self) -> dict[str, str]:
        """The reason for each site that a retry should avoid. A retry needs the waiting sites, so they are omitted."""
        return {site: reason for site, reason in self.sites.items() if site not in self.waiting}


def diagnose(
    fed: Federation,
    parts: Iterable[Participation],
    silent: Collection[str],
    *,
    spare: int,
    indispensable: str | None = None,
) -> Shortfall:
    """Classify the sites that did not respond.

    Args:
        parts: The participations of the attempt.
        silent: The sites that timed out.
        spare: The number of sites that the round can do without.
        indispensable: A site whose response is required.
    """
    temporary, permanent = describe_silence(fed, silent), dict[str, str]()
    refusing: dict[str, int] = {}
    for part in parts:
        if part.verdict is Verdict.ABSENT and part.site not in temporary:
            temporary[part.site] = part.reason
        # A site that left an aborted secure aggregation session is not the cause of the abort.
        elif part.verdict in (Verdict.REFUSED, Verdict.REJECTED, Verdict.LATE) and part.code != "SecureSumFailed":
            lasts = part.code in fed.permanent_codes or is_permanent(part)
            (permanent if lasts else temporary)[part.site] = describe_refusal(part)
            if part.verdict is Verdict.REFUSED and is_policy_refusal(part):
                refusing[part.site] = count_sites_needed(part)
    recoverable = bool(temporary) and len(permanent) <= spare and indispensable not in permanent
    needs = {site: size for site, size in refusing.items() if size}
    return Shortfall(temporary, permanent, recoverable, frozenset(refusing), needs=needs)


def list_training_parts(fed: Federation, round: Round) -> list[Participation]:
    """Return a round's participations in the phases that train."""
    phases = [phase for phase in Phase if phase.trains]
    return [part for phase in phases for part in fed.participations.in_phase(round.run, round.number, phase)]


def describe_silence(fed: Federation, sites: Collection[str]) -> dict[str, str]:
    """Return what the server knows about each of these unresponsive sites."""
    members = [member for member in fed.registry.members() if member.role == "site"] if sites else []
    return {member.name: _describe_member(fed, member) for member in members if member.name in sites}


def describe_attestation_refusals(fed: Federation, sites: Collection[str]) -> str:
    """Return a clause that starts with "; " about those of the sites that attestation keeps out, or ""."""
    refused = [site for site in sites if _is_kept_out(fed, site)]
    return f"; missing: {format_reasons(dict.fromkeys(refused, _ATTESTATION_REFUSED))}" if refused else ""


def format_reasons(reasons: Mapping[str, str]) -> str:
    """Format sites with their reasons, such as "anna, bert (not connected)"."""
    named = sorted(reasons.items())[:MAX_NAMED]
    text = "; ".join(f"{sites} ({reason})" for sites, reason in group_sites(named))
    return f"{text} and {len(reasons) - MAX_NAMED} more" if len(reasons) > MAX_NAMED else text


def _describe_member(fed: Federation, member: Member) -> str:
    if member.state is not MemberState.ACTIVE:
        return str(member.state)
    if fed.sessions.get(member.name) is not None:
        return "connected, but no response in time"
    if member.certificate_expires is not None and member.certificate_expires <= fed.clock.now():
        return "certificate expired; see 'foedus server sites'"
    if _is_kept_out(fed, member.name):
        return _ATTESTATION_REFUSED
    return fed.sessions.describe_upgrade(member.name) or "not connected"


def _is_kept_out(fed: Federation, site: str) -> bool:
    gate = fed.attestation
    return gate is not None and gate.get_result(site).status == "refused" and fed.sessions.get(site) is None
