"""The committee candidates that can serve now, and what a run lacks if they are too few."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable

from ....errors import AccessDenied, ProtocolError
from ....privacy.committee.protocol.descriptor import RoundDescriptor
from ....privacy.committee.protocol.header import ContributionHeader
from ....privacy.committee.roster import NUM_MEMBERS, Candidate, CommitteeRoster
from ....privacy.peers.records import PeerRecord
from ...federation import Federation
from ...rounds.shortfall import describe_silence, format_reasons
from ...storage.members import MemberState
from .key_rotation import holds_key

INCOMPLETE = f"the committee needs {NUM_MEMBERS} candidates"
_REFUSALS = {"declined": "has declined the study", "withdrawn": "has withdrawn from the study"}


def find_refusal(fed: Federation, run: str, site: str) -> str:
    """Return why a site does no work for a run, not even on its committee, or "" if it has not said no."""
    decision = fed.studies.list_decisions(run).get(site) if run else None
    return _REFUSALS.get(decision.state, "") if decision else ""


def find_record(fed: Federation, run: str, candidate: Candidate) -> PeerRecord | None:
    """Return the verified peer record of a candidate that can serve a run now, otherwise None."""
    if find_refusal(fed, run, candidate.name):
        return None
    try:
        if candidate.is_server:
            record = fed.identity.record
        elif encoded := fed.sessions.find_committee_record(candidate.name):
            record = PeerRecord.from_bytes(encoded)
        else:
            return None
        record.require_signed(fed.config.federation)
    except (AccessDenied, ProtocolError):
        return None
    return record if Candidate(record.site, record.signing_key) == candidate else None


def list_records(
    fed: Federation, run: str, committee: CommitteeRoster, earlier: Iterable[PeerRecord] = ()
) -> tuple[PeerRecord, ...]:
    """Return the records of a descriptor's candidates, in roster order.

    A record from the round's ``earlier`` descriptor is kept while its candidate is offline or still has its exchange
    key. A restart therefore neither removes a substitute nor invalidates the uploads. A site that has said no to the
    run is left out, so that it gets no further shares.
    """
    active = fed.registry.active_sites()
    known = {Candidate(record.site, record.signing_key): record for record in earlier}
    records = []
    for candidate in committee.candidates:
        if find_refusal(fed, run, candidate.name):
            continue
        live, before = find_record(fed, run, candidate), known.get(candidate)
        if before is not None and (holds_key(fed, live, before) if live else candidate.name in active):
            records.append(before)
        elif live is not None:
            records.append(live)
    return tuple(records)


def list_allowed(descriptor: RoundDescriptor, headers: Collection[ContributionHeader] = ()) -> list[Candidate]:
    """Return the descriptor's candidates that hold shares of all these uploads."""
    return [
        Candidate(record.site, record.signing_key)
        for index, record in enumerate(descriptor.candidates)
        if all(index in header.allowed for header in headers)
    ]


def explain_absence(fed: Federation, run: str, candidates: Iterable[Candidate]) -> dict[str, str]:
    """Return the reason for each of these candidates that cannot serve now."""
    missing = [candidate.name for candidate in candidates if find_record(fed, run, candidate) is None]
    reasons = dict.fromkeys(missing, "its key differs from the one in the committee roster")
    reasons |= describe_silence(fed, [name for name in missing if fed.sessions.get(name) is None])
    for name in missing:
        if refusal := find_refusal(fed, run, name):
            reasons[name] = refusal
        elif fed.sessions.get(name) is not None and not fed.sessions.find_committee_record(name):
            reasons[name] = "declines to serve; see [committee] in its policy.toml"
    return reasons


def describe_missing_committee(fed: Federation, run: str = "") -> str:
    """Return why no committee can be formed now, for a run or for a new one, and what to do; "" if one can."""
    committee = fed.rosters.latest_committee()
    if committee is None:
        return "the roster names no committee: the federation administrator signs one with 'foedus roster sign'"
    absent = explain_absence(fed, run, committee.candidates)
    if (count := len(committee.candidates) - len(absent)) >= NUM_MEMBERS:
        return ""
    verb = "it lacks" if any(find_refusal(fed, run, name) for name in absent) else "start"
    return f"{INCOMPLETE}, and {count} can serve: {verb} {format_reasons(absent)}{describe_replacement(fed, run)}"


def describe_replacement(fed: Federation, run: str) -> str:
    """Return a clause that starts with "; " and has the command that replaces the absent candidates, or ""."""
    committee = fed.rosters.latest_committee()
    if committee is None:
        return ""
    sites = fed.registry.signing_keys().keys()
    serving = {site for site in sites if fed.sessions.find_committee_record(site) and not find_refusal(fed, run, site)}
    lost = {one.name for one in committee.candidates if not one.is_server} - serving
    if not lost:
        return "; 'foedus roster sign' can name other candidates"
    members = fed.registry.members()
    if lost <= {one.name for one in members if one.last_seen is None and one.state is MemberState.ACTIVE}:
        return "; a site that has just joined may still be starting"
    if len(serving) < NUM_MEMBERS - 1:
        return "; a replacement needs another site, or a host without data"
    # Other absent sites are named too, so that the seat does not go to one of them.
    options = " ".join(f"--replace {site}" for site in sorted(lost | (sites - serving)))
    return f"; if the loss is permanent, the holder of the roster key runs 'foedus roster sign {options}'"


def describe_suspects(fed: Federation, run: str, suspects: Collection[str]) -> str:
    """Return a clause like that of ``describe_replacement``, for connected members of which one is faulty."""
    committee = fed.rosters.latest_committee()
    if committee is None or not suspects or not all(find_record(fed, run, one) for one in committee.candidates):
        return describe_replacement(fed, run)
    if len(fed.registry.signing_keys()) < NUM_MEMBERS:
        return "; a replacement needs another site, or a host without data"
    counts = Counter(name for names in fed.committee.list_suspects(run) for name in names)
    first, *others = sorted(suspects, key=lambda name: (-counts[name], name))
    text = f"; if this lasts, the holder of the roster key runs 'foedus roster sign --replace {first}'"
    if not others:
        return text
    return (
        f"{text}. The server cannot tell which suspect is faulty. If the next committee fails too, {first} was not "
        f"the cause: repeat the command with {' or '.join(others)}"
    )
