"""Secure aggregation in groups against a server that picks the grouping and sites that corrupt their groups."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pytest
from foedus.extensions.frozen_modes.parameters.groups import find_group_session
from foedus.extensions.frozen_modes.server.groups import GroupServer
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from foedus.privacy.secagg.protocol.messages import encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase, MaskingServer
from malicious_servers import requires
from masked_sessions import Site, federation, local
from secure_groups import Groups, grouped, groups, policy

pytestmark = pytest.mark.adversarial

MADE = federation(25)


def up_to(phase: MaskingPhase) -> Groups:
    run = groups(MADE, grouped(MADE, 5, byzantine=2))
    run.run(until=phase)
    return run


def refused(described: SessionDescriptor, allowed: SumPolicy, group: tuple[bytes, ...] = ()) -> str:
    """The code under which an offer is refused, before any key is sent; empty if it is not."""
    site = MADE.sites(allowed)[0]
    site.join(GroupServer(described, MADE.roster).offer(), local(described, group=group))
    assert bool(site.sent) is (site.refusal is None)
    return str(site.refusal.code) if site.refusal else ""


# a grouping of the server's own


def key_list(run: Groups, place: int, messages: Sequence[SignedMessage]) -> bytes:
    ordered = sorted(messages, key=lambda message: message.sender)
    return frame(Kind.KEY_LIST, run.collection.groups[place].descriptor.sid, encode_signed_list(ordered))


def test_a_site_of_another_group_in_the_key_list_is_a_bad_grouping() -> None:
    """As it is, with the keys that it has sent for its own group; in place of a member, or beside all of them."""
    for without in (0, 1):
        run = up_to(MaskingPhase.KEYS)
        here, there = (list(run.collection.groups[place].keys.values()) for place in (0, 1))
        requires(run.sites[here[-1].sender], key_list(run, 0, [*here[without:], there[0]]), "bad-grouping")


def test_a_group_of_fewer_than_may_be_gets_no_key_and_no_share() -> None:
    assert refused(grouped(MADE, 4, byzantine=2), policy()) == "bad-grouping"
    assert refused(grouped(MADE, 4, byzantine=2, min_sites=4, min_survivors=4), policy()) == "bad-grouping"
    assert refused(grouped(MADE, 5, min_sites=6, min_survivors=6), policy()) == "bad-grouping"
    run = up_to(MaskingPhase.KEYS)
    here = list(run.collection.groups[0].keys.values())
    requires(run.sites[here[0].sender], key_list(run, 0, here[:4]), "too-few")


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"threshold": 3}, "threshold is 3, this site computes 4"),
        ({"byzantine": 3}, "Needs 35 sites (7 groups of 5) to tolerate 3 Byzantine; the session has 25."),
        ({"colluders": 0, "threshold": 3}, "tolerates 0 colluding sites, this site expects 1 of 25"),
        ({"colluders": 3, "threshold": 5}, "min_sites is 5, but 3 colluding and 3 honest sites need 6"),
        ({"colluders": 2**32 - 1, "threshold": 5}, "4 colluding and 3 honest sites need 7"),
        ({"min_survivors": 4}, "min_survivors (the fewest updates in a sum) is 4, this site expects 5"),
        ({"regroups": True}, "does not allow groups that change"),
        ({"mode": Mode.SHARES}, "does not allow the protection"),
        ({"scale": 2.0**27}, "a sum of 5 sites can overflow the 32-bit integers"),
    ],
)
def test_sessions_against_the_policy_get_no_key(changes: dict[str, object], words: str) -> None:
    described = grouped(MADE, 5, **({"byzantine": 2} | changes))
    site = MADE.sites(policy())[0]
    assert site.join(MaskingServer(described, MADE.roster).offer(), local(described)) is None
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    assert words in site.refusal.reason


# messages of one group in another


@pytest.mark.parametrize("phase", [MaskingPhase.SHARES, MaskingPhase.MASKED, MaskingPhase.ACKS, MaskingPhase.UNMASK])
def test_what_a_group_was_sent_means_nothing_in_another(phase: MaskingPhase) -> None:
    run = up_to(MaskingPhase(phase - 2) if phase is MaskingPhase.ACKS else STEP_BEFORE[phase])
    if phase is MaskingPhase.ACKS:
        run.mask()
    outbox = run.collection.close()
    here, there = (sorted(site for site in run.members(place)) for place in (0, 1))
    for site, other in zip(here, there, strict=True):
        requires(run.sites[site], outbox[other], "bad-message", ended=False)
        assert run.sites[site].receive(outbox[site]) is not None or phase is MaskingPhase.MASKED


STEP_BEFORE = {
    MaskingPhase.SHARES: MaskingPhase.KEYS,
    MaskingPhase.MASKED: MaskingPhase.SHARES,
    MaskingPhase.UNMASK: MaskingPhase.ACKS,
}


def test_a_group_s_session_cannot_be_offered_by_itself() -> None:
    described = grouped(MADE, 5)
    inner = find_group_session(described, MADE.ids[0])
    for mode in (Mode.GROUPS, Mode.MASKS):
        alone = replace(inner, mode=mode, rule="mean")
        site = MADE.sites(policy(modes=frozenset(Mode), colluding_percent=4))[0]
        assert site.join(MaskingServer(alone, MADE.roster).offer(), local(described)) is None
        assert site.refusal is not None
        assert "another configuration" in site.refusal.reason


# two groupings, two halves


def halves(run: Groups, allowed: SumPolicy) -> list[Groups]:
    """Group 0 cut in two: each half is shown its own keys and the colluder's, who plays along in both."""
    colluder, *honest = run.members(0)
    parts = []
    for half in (honest[:2], honest[2:]):
        sites = [Site(run.sites[site].member, run.sites[site].stored) for site in sorted((colluder, *half))]
        part = groups(MADE, run.described, allowed=allowed, sites=sites)
        for site in sites:
            part.take(run.sites[site.id].sent[0])
        part.send()
        part.send()
        part.mask()
        part.send()
        assert set(part.outbox) == {site.id for site in sites}
        parts.append(part)
    return parts


def split_run() -> tuple[Groups, SumPolicy]:
    allowed = policy(min_sites=3, min_survivors=3, min_honest=2)
    described = grouped(MADE, 5, min_sites=3, min_survivors=3, num_coordinates=6)
    run = groups(MADE, described, allowed=allowed)
    run.offer()
    return run, allowed


def acks_of(part: Groups) -> bytes:
    session = part.collection.groups[0].descriptor
    acks = [sign(site.member.key, Kind.ACK, session.sid, site.state.view) for site in part.sites.values()]
    return frame(Kind.ACK_LIST, session.sid, encode_signed_list(sorted(acks, key=lambda ack: ack.sender)))


def test_a_group_cut_in_two_halves_does_not_give_two_sums() -> None:
    """Four of five must acknowledge one view, not three of the three that the server says are there."""
    for part in halves(*split_run()):
        acks = acks_of(part)
        for site in part.sites.values():
            requires(site, acks, "too-few")


# groups that change


def test_a_site_stays_in_its_group_for_a_run() -> None:
    """Others with whom it is summed would give it away; one fewer participant makes other groups."""
    first = grouped(MADE, 5, byzantine=2)
    group = find_group_session(first, MADE.ids[0]).participants
    assert refused(replace(first, round=4, model_digest=local(first).model_digest), policy(), group) == ""
    fewer = replace(first, round=4, participants=MADE.ids[:24], byzantine=1)
    assert find_group_session(fewer, MADE.ids[0]).participants != group
    assert refused(fewer, policy(), group) == "bad-grouping"
    assert refused(fewer, policy()) == ""


def test_groups_that_change_need_the_policy_s_leave() -> None:
    changing = grouped(MADE, 5, byzantine=2, regroups=True)
    group = find_group_session(replace(changing, round=2), MADE.ids[0]).participants
    assert refused(changing, policy(), group) == "policy"
    assert refused(changing, policy(regrouping=True), group) == ""


# colluders that a server brings together


SMALL = federation(8)


def described_small(colluders: int) -> SessionDescriptor:
    return grouped(SMALL, 4, colluders=colluders, min_sites=4, min_survivors=4, num_coordinates=5)


def test_policy_assumes_worst_case_colluders_per_group() -> None:
    described = described_small(3)
    site = SMALL.sites(policy(min_sites=4, min_survivors=4, colluding_percent_in_groups=30))[0]
    assert site.join(GroupServer(described, SMALL.roster).offer(), local(described)) is None
    assert "3 colluding and 3 honest sites need 6" in str(site.refusal)


# attackers in groups


def test_a_lying_holder_spoils_no_more_than_its_own_group() -> None:
    """A wrong share, with none to spare for finding it: that group has no sum, and the others have."""
    run = up_to(MaskingPhase.ACKS)
    liar, silent = run.members(3)[:2]
    run.outbox = run.collection.close()
    for site, message in run.outbox.items():
        if site == silent:
            continue
        reply = run.sites[site].receive(message)
        assert reply is not None
        if site == liar:
            body = bytearray(SignedMessage.from_bytes(reply).body)
            body[-1] ^= 1
            reply = sign(run.sites[site].member.key, Kind.UNMASK, reply[1:33], bytes(body)).to_bytes()
        run.take(reply)
    assert run.refusals == []
    described = replace(run.described, byzantine=1)  # of whom the rule fears fewer, and four groups are enough
    run.collection.descriptor = described
    assert set(run.require_exact()) == {0, 1, 2, 4}
