"""A site's part in agreeing on ranges, between the delivery of shares and masking. See ``protocol.ranges``."""

from __future__ import annotations

import hashlib
from dataclasses import replace

from ..abort import AbortCode, abort
from ..crypto.keys import agree, derive, load_private_key
from ..crypto.signing import Kind, sign
from ..parameters.narrow_words import WIDE_EXPONENT, Ranges
from ..protocol.checks import require_enough, require_signed
from ..protocol.messages import Keys, read_signed_list
from ..protocol.ranges import decode_ranges, encode_vote
from .member import Member
from .state import Handlers, SiteState, Stage, Step


def report_ready(state: SiteState, exponents: Ranges, member: Member) -> Step:
    """Keep the exponents of the site's update for its vote, and tell the server that the update is ready."""
    ready = sign(member.key, Kind.READY, state.descriptor.sid, b"").to_bytes()
    return Step(replace(state, stage=Stage.READY, exponents=exponents, ready=ready), ready)


def _handle_ready_list(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Reply with the site's only vote, whose masks cancel in the sum over exactly the listed sites."""
    session, sid = state.descriptor, state.descriptor.sid
    ready = read_signed_list(body, Kind.READY, sid)
    voters = [message.sender for message in ready]
    if state.site not in voters or not set(voters) <= set(state.dealers):
        reason = "the server's list of trained updates omits this site, or includes one that sent no secret shares"
        raise abort(AbortCode.BAD_LIST, reason)
    require_enough(len(voters), session.needed_survivors, "sites have an update for secure aggregation")
    require_signed(ready, state.keys_by_site)
    member.policy.require_mixed(session, voters)  # otherwise the ranges would be those of the freshest update

    # The encryption keys are never reconstructed, so the masks hold even if a voter is later declared a dropout.
    own_key, digest = load_private_key(state.seal_key), hashlib.sha256(body).digest()
    keys = {message.sender: Keys.from_bytes(message.body).seal_key for message in state.keys}
    seeds = {
        other: derive(sid, agree(own_key, keys[other]), "range", digest, *sorted((state.site, other)))
        for other in voters
        if other != state.site
    }
    vote = encode_vote(
        state.exponents if member.policy.shares_ranges else (WIDE_EXPONENT,) * len(state.exponents),
        derive(sid, state.rounding, "vote"),
        add=[seed for other, seed in seeds.items() if state.site < other],
        subtract=[seed for other, seed in seeds.items() if state.site > other],
        suite=session.suite,
    )
    return replace(state, stage=Stage.VOTED, exponents=()), sign(member.key, Kind.VOTE, sid, vote).to_bytes()


def _handle_ranges(state: SiteState, body: bytes, member: Member) -> tuple[SiteState, bytes]:
    """Store the ranges. A site cannot verify them, and refusing them would show the server its exponents."""
    assert state.descriptor.narrow is not None  # noqa: S101  (only such sessions have votes)
    ranges = decode_ranges(body, state.descriptor.narrow)
    if ranges and not member.policy.shares_ranges:  # this depends on the policy alone, not on the update
        raise abort(AbortCode.POLICY, "the server announced ranges, but this site sets secure.share_ranges = false")
    return replace(state, stage=Stage.RANGED, ranges=ranges), b""


RANGE_HANDLERS: Handlers = {
    Kind.READY_LIST: (Stage.READY, _handle_ready_list),
    Kind.RANGES: (Stage.VOTED, _handle_ranges),
}
