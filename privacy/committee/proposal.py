"""Choice of the committee candidates that ``foedus roster sign`` offers to the operator.

The choice depends on the keys that the operator signs, on the operator's previous choice and on a ranking that needs
the operator's private key. What the server says about a site can change the order of the candidates, but not the set.
"""

from __future__ import annotations

import hmac
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from ...errors import ConfigError
from ..peers.records import SERVER_NAME
from .roster import MAX_CANDIDATES, NUM_MEMBERS, Candidate, CommitteeRoster, Selection

MAX_SUBSTITUTES: Final = MAX_CANDIDATES - NUM_MEMBERS
_RANK_LABEL: Final = b"foedus/committee/v1/rank\0"


@dataclass(frozen=True, slots=True)
class Request:
    """The operator's options. The default keeps the previous choice.

    Attributes:
        members: Names that come first. With four of them, nobody else is added except ``substitutes``.
        substitutes: Names that come last.
        none: Sign no committee.
        reset: Discard the previous choice.
        replaced: Sites that give up their seats, and get none at this signing.

    Raises:
        ConfigError: The options contradict each other.
    """

    members: tuple[str, ...] = ()
    substitutes: tuple[str, ...] = ()
    none: bool = False
    reset: bool = False
    replaced: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        if self.replaced and (self.names or self.none or self.reset):
            raise ConfigError("--replace cannot be combined with another option for the committee")
        if self.none and (self.names or self.reset):
            raise ConfigError("--no-committee cannot be combined with --member, --substitute or --reset-committee")
        if len(self.members) > NUM_MEMBERS or len(self.substitutes) > MAX_SUBSTITUTES:
            raise ConfigError(
                f"a committee has {NUM_MEMBERS} members and at most {MAX_SUBSTITUTES} substitutes, "
                f"but {len(self.members)} and {len(self.substitutes)} were named"
            )
        if repeated := [name for name in self.names if self.names.count(name) > 1]:
            raise ConfigError(f"{repeated[0]!r:.80} is named twice for the committee")

    @property
    def names(self) -> tuple[str, ...]:
        """All requested names."""
        return (*self.members, *self.substitutes)


@dataclass(frozen=True, slots=True)
class Proposal:
    """Candidates to sign, in order. If there are none, ``reason`` explains why."""

    candidates: tuple[Candidate, ...] = ()
    selection: Selection = Selection.AUTOMATIC
    reason: str = ""


def propose_committee(
    operator: Ed25519PrivateKey,
    sites: Sequence[Candidate],
    server_key: bytes,
    *,
    previous: CommitteeRoster | None = None,
    num_sites_before: int = 0,
    hosts: Collection[str] = (),
    request: Request | None = None,
) -> Proposal:
    """Choose up to six candidates, keeping those of ``previous`` that are still active.

    The server is added unasked only if there are exactly three sites and there have never been more, so that it cannot
    gain a seat by reporting a site as suspended.

    Args:
        operator: The roster key.
        sites: The sites on the roster that is about to be signed.
        server_key: The server's public signing key.
        previous: The latest list that this operator signed. The caller has verified its signature.
        num_sites_before: Number of keys on the roster in force.
        hosts: Names of the sites that offer no task. New candidates among them come first.
        request: The operator's options.

    Raises:
        ConfigError: A requested name is unknown, or names were requested and there are fewer than four candidates.
    """
    request = request or Request()
    if request.none:
        return Proposal((), Selection.FIXED, _explain(Selection.FIXED, len(sites)))
    was_none = previous is not None and previous.selection is Selection.FIXED and not previous.candidates
    if request.reset or (request.names and was_none):
        previous = None
    server = Candidate(SERVER_NAME, server_key)
    if request.replaced:
        return _replace_candidates(operator, sites, server, previous, request.replaced)
    named = _resolve(request.names, (*sites, server))
    selection = _choose_selection(request, previous, max(len(sites), num_sites_before))

    by_key = {site.signing_key: site for site in sites}
    before = previous.candidates if previous else ()
    current = [server if old.is_server else by_key.get(old.signing_key) for old in before]
    kept = [one for one in current if one and not (one.is_server and selection is Selection.SITES_ONLY)]
    others = [] if selection is Selection.FIXED else sorted(sites, key=lambda site: _secret_rank(operator, site))
    required = [server] if selection in (Selection.AUTOMATIC, Selection.WITH_SERVER) else []
    preferred = list(dict.fromkeys([*named, *required, *kept, *others]))
    chosen = named if len(request.members) == NUM_MEMBERS else preferred[:MAX_CANDIDATES]

    if len(chosen) < NUM_MEMBERS:
        if request.names:
            raise ConfigError(
                f"a committee needs {NUM_MEMBERS} members, but there are only {len(chosen)}: "
                + ", ".join(candidate.name for candidate in chosen),
                hint=f"enrol another site or a host without data, or add the server with --member {SERVER_NAME}",
            )
        return Proposal((), selection, _explain(selection, len(sites)))

    def position(candidate: Candidate) -> tuple[int, int, str]:
        if candidate in named:
            return (0 if candidate.name in request.members else 5, named.index(candidate), "")
        if candidate in kept:
            return (2, kept.index(candidate), "")
        return (4 if candidate.is_server else 1 if candidate.name in hosts else 3, 0, candidate.name)

    return Proposal(tuple(sorted(chosen, key=position)), selection)


def _replace_candidates(
    operator: Ed25519PrivateKey,
    sites: Sequence[Candidate],
    server: Candidate,
    previous: CommitteeRoster | None,
    replaced: Collection[str],
) -> Proposal:
    """Keep the other candidates, and fill the four seats with further sites or, if there are none, with the server."""
    if previous is None or not previous.candidates:
        raise ConfigError("this key has signed no committee", hint="propose one with --reset-committee")
    _resolve([name for name in replaced if name not in previous.names], sites)
    ranked = sorted(sites, key=lambda site: _secret_rank(operator, site))
    eligible = [one for one in (*ranked, server) if one.name not in replaced]
    if len(eligible) < NUM_MEMBERS:
        raise ConfigError(
            f"a committee needs {NUM_MEMBERS} members, but only {len(eligible)} would remain",
            hint="enrol another site or a host without data",
        )
    kept = [one for one in previous.candidates if one in eligible]
    chosen = tuple(dict.fromkeys([*kept, *eligible]))[: max(NUM_MEMBERS, len(kept))]
    if previous.selection is Selection.FIXED:
        return Proposal(chosen, Selection.FIXED)
    return Proposal(chosen, Selection.WITH_SERVER if server in chosen else Selection.SITES_ONLY)


def _resolve(names: Sequence[str], eligible: Sequence[Candidate]) -> list[Candidate]:
    by_name = {candidate.name: candidate for candidate in eligible}
    for name in names:
        if name not in by_name:
            raise ConfigError(
                f"{name!r:.80} cannot serve on the committee: it is not an active site with a signing key",
                hint=f"'foedus server sites ls' lists the sites; the server's name is {SERVER_NAME}",
            )
    return [by_name[name] for name in names]


def _choose_selection(request: Request, previous: CommitteeRoster | None, num_sites: int) -> Selection:
    before = previous.selection if previous else Selection.AUTOMATIC
    if len(request.members) == NUM_MEMBERS or before is Selection.FIXED:
        return Selection.FIXED
    if SERVER_NAME in request.names:
        return Selection.WITH_SERVER
    return Selection.SITES_ONLY if before is Selection.AUTOMATIC and num_sites >= NUM_MEMBERS else before


def _secret_rank(operator: Ed25519PrivateKey, candidate: Candidate) -> bytes:
    """Return a sort key that neither the server nor a site can predict, so no choice of name or key gains a seat."""
    return hmac.digest(operator.private_bytes_raw(), _RANK_LABEL + candidate.signing_key, "sha256")


def _explain(selection: Selection, num_sites: int) -> str:
    if selection is Selection.FIXED:
        return (
            "the federation administrator chose none, or fewer than four of the named candidates remain; "
            "name candidates with --member, or get a proposal with --reset-committee"
        )
    if num_sites == NUM_MEMBERS - 1:
        return f"three sites remain; enrol another site or a host without data, or pass --member {SERVER_NAME}"
    return f"it needs four sites, or three and the server, but the roster has {num_sites}; hosts without data count"
