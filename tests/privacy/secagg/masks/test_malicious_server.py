"""Pairwise masking with a malicious server: honest sites leak no share, and attacks succeed without the defences."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import numpy as np
import pytest
from foedus.errors import SecureSumFailed
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.crypto.keys import derive_pairwise_seed, derive_self_seed, load_private_key
from foedus.privacy.secagg.crypto.prg import apply_masks
from foedus.privacy.secagg.crypto.shamir import combine
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.parameters import descriptor as descriptor_module
from foedus.privacy.secagg.parameters import graph, thresholds
from foedus.privacy.secagg.parameters.descriptor import SessionDescriptor
from foedus.privacy.secagg.protocol.checks import view_digest
from foedus.privacy.secagg.protocol.messages import Deliver, Keys, SecretKind, Unmask, encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase, MaskingServer
from foedus.privacy.secagg.server.unmasking import recover_masks
from foedus.privacy.secrets import Secret
from malicious_servers import TEN, requires, up_to
from masked_sessions import Server, Site, federation, local, server, session

pytestmark = pytest.mark.adversarial


def revealed(site: Site) -> list[bytes]:
    return [message for message in site.sent if message[0] == Kind.UNMASK]


def survivors_message(run: Server, sites: Sequence[bytes]) -> bytes:
    masked = [run.collection.masked[site] for site in sorted(sites)]
    return frame(Kind.SURVIVORS, run.described.sid, encode_signed_list(masked))


def view(run: Server, sites: Sequence[bytes]) -> bytes:
    masked = [run.collection.masked[site] for site in sorted(sites)]
    keys = list(run.collection.keys.values())
    return view_digest(run.described.sid, keys, sorted(run.collection.shares), masked)


def ack_list(run: Server, digest: bytes, sites: Sequence[Site]) -> bytes:
    """Acks signed by these sites' own keys, as colluders would sign anything."""
    acks = [
        sign(site.member.key, Kind.ACK, run.described.sid, digest) for site in sorted(sites, key=lambda one: one.id)
    ]
    return frame(Kind.ACK_LIST, run.described.sid, encode_signed_list(acks))


# 1: both secrets of one site


def test_no_site_gives_two_shares_of_one_dealer() -> None:
    run = up_to(MaskingPhase.UNMASK)
    for site in run.sites.values():
        (message,) = revealed(site)
        shares = Unmask.from_bytes(SignedMessage.from_bytes(message).body).shares
        owners = [item.owner for item in shares]
        assert owners == sorted(set(owners)) == sorted(run.collection.shares)
        assert {item.which for item in shares} == {SecretKind.SEED}


@pytest.mark.parametrize("dropped", [0, 5, 9])
def test_a_second_request_is_refused_whatever_it_asks(dropped: int) -> None:
    run = up_to(MaskingPhase.UNMASK)
    others = [site for site in TEN.ids if site != TEN.ids[dropped]]
    for site in run.sites.values():
        before = site.sent[-1]
        fewer = ack_list(run, site.state.view, list(run.sites.values())[1:])
        for request in (
            survivors_message(run, others),
            fewer,
            ack_list(run, view(run, others), list(run.sites.values())),
        ):
            requires(site, request, "already-revealed", ended=False)
        assert site.receive(run.outbox[site.id]) == before  # the very same request has the very same answer
        assert len(set(revealed(site))) == 1


def test_a_second_session_of_the_round_is_refused_after_the_reveal() -> None:
    run = up_to(MaskingPhase.UNMASK)
    again = replace(run.described, attempt=2)
    for site in run.sites.values():
        assert site.join(MaskingServer(again, TEN.roster).offer(), local(again)) is None
        assert site.refusal is not None
        assert site.refusal.code == "already-revealed"
        requires(site, frame(Kind.ACK_LIST, again.sid, b"\0\0\0\0"), "bad-message", ended=False)


# 2: two lists of survivors for two halves

COLLUDERS, VICTIM = TEN.ids[:2], TEN.ids[2]


def split(run: Server) -> tuple[list[Site], list[Site], list[Site], bytes, bytes]:
    """The colluders, the half that is shown everybody, the half that is shown all but the victim; and the views."""
    honest = [run.sites[site] for site in TEN.ids if site not in COLLUDERS]
    everybody, without = list(TEN.ids), [site for site in TEN.ids if site != VICTIM]
    run.mask()
    assert set(run.collection.masked) == set(TEN.ids)
    for half, shown in ((honest[:4], everybody), (honest[4:], without)):
        for site in half:
            site.receive(survivors_message(run, shown))
    return [run.sites[site] for site in COLLUDERS], honest[:4], honest[4:], view(run, everybody), view(run, without)


def shares_of_victim(sites: Sequence[Site], which: SecretKind) -> dict[int, Secret]:
    found = {}
    for site in sites:
        for message in revealed(site):
            for item in Unmask.from_bytes(SignedMessage.from_bytes(message).body).shares:
                if item.owner == VICTIM and item.which is which:
                    found[TEN.ids.index(site.id) + 1] = item.share
    return found


def test_two_lists_of_survivors_are_acknowledged_by_too_few_each() -> None:
    run = up_to(MaskingPhase.MASKED)
    colluders, one, other, first, second = split(run)
    for half, digest in ((one, first), (other, second)):
        for site in half:
            requires(site, ack_list(run, digest, [*colluders, *half]), "too-few")
            assert not revealed(site)


def test_acks_of_the_other_list_do_not_make_up_the_number() -> None:
    run = up_to(MaskingPhase.MASKED)
    colluders, one, other, first, second = split(run)
    mixed = [sign(site.member.key, Kind.ACK, run.described.sid, first) for site in [*colluders, *one]]
    mixed += [sign(site.member.key, Kind.ACK, run.described.sid, second) for site in other]
    mixed.sort(key=lambda ack: ack.sender)
    requires(one[0], frame(Kind.ACK_LIST, run.described.sid, encode_signed_list(mixed)), "bad-list")


def test_control_with_a_threshold_of_half_the_server_learns_the_update(monkeypatch: pytest.MonkeyPatch) -> None:
    """t = t_ack = (m + c)/2 instead of one more: the same messages give both secrets of the victim, and its update."""
    for module in (thresholds, descriptor_module):
        monkeypatch.setattr(module, "majority", lambda n, c: (n + c) // 2)
    run = up_to(MaskingPhase.MASKED, described=session(TEN, num_coordinates=20, threshold=6))
    victim_state = run.sites[VICTIM].state
    colluders, one, other, first, second = split(run)
    held = {TEN.ids.index(site.id) + 1: site.state.held for site in colluders}
    for half, digest in ((one, first), (other, second)):
        for site in half:
            assert site.receive(ack_list(run, digest, [*colluders, *half])) is not None
    seeds = shares_of_victim(one, SecretKind.SEED)
    mask_keys = shares_of_victim(other, SecretKind.MASK_KEY)
    for x, items in held.items():
        (mine,) = [item for item in items if item.owner == VICTIM]
        seeds[x], mask_keys[x] = mine.seed_share, mine.mask_share
    seed, mask_key = combine(seeds), combine(mask_keys)
    assert seed == victim_state.seed
    assert mask_key == victim_state.mask_key
    assert mask_key is not None
    assert seed is not None
    words, sid = run.rows[VICTIM].copy(), run.described.sid
    bodies = {site: Keys.from_bytes(message.body) for site, message in run.collection.keys.items()}
    pairs = {
        site: derive_pairwise_seed(sid, load_private_key(mask_key), keys.mask_key, VICTIM, site)
        for site, keys in bodies.items()
        if site != VICTIM
    }
    added = [seed for site, seed in pairs.items() if site > VICTIM]
    apply_masks(
        words,
        subtract=[derive_self_seed(sid, seed, VICTIM), *added],
        add=[pairs[site] for site in pairs if site < VICTIM],
    )
    assert np.array_equal(words, run.plain[VICTIM])


# 2b: the ring of neighbours


def ring(monkeypatch: pytest.MonkeyPatch) -> Server:
    monkeypatch.setattr(graph, "COMPLETE_UP_TO", 16)
    made = federation(30)
    described = session(made, colluders=1, degree=10, min_survivors=15, num_coordinates=3)
    return up_to(MaskingPhase.MASKED, made, described, policy=SumPolicy(colluding_percent=3))


def arcs(run: Server) -> tuple[list[bytes], list[bytes], list[bytes]]:
    """Six sites in a row, the k/2 = 5 on either side of them, and the rest."""
    order = list(run.collection.graph.order)
    return order[5:11], order[:5] + order[11:16], order[16:]


def check_distant_arcs(run: Server, arc: list[bytes], rest: list[bytes]) -> None:
    run.mask()
    members = sorted(run.collection.masked)
    lists = [[site for site in members if site != rest[0]], [site for site in members if site != rest[-1]]]
    for shown, part in ((lists[0], arc), (lists[1], rest[1:-1])):
        for site in part:
            assert run.sites[site].receive(survivors_message(run, shown)) is not None
    half = rest[1 : run.described.needed_acks // 2]
    for shown, part in ((lists[0], arc), (lists[1], half)):
        acks = ack_list(run, view(run, shown), [run.sites[site] for site in part])
        for site in part:
            requires(run.sites[site], acks, "too-few")


def check_cut_arc(run: Server, arc: list[bytes], gap: list[bytes]) -> None:
    """Within the arc, every site keeps at most k/2 + 1 holders: fewer than t."""
    run.mask(gap)
    run.send()
    run.send()
    with pytest.raises(SecureSumFailed) as caught:
        recover_masks(run.collection)
    assert caught.value.reason == "too-few"
    end = arc[0]
    holders = set(run.collection.graph.holders(end)) & set(run.collection.unmask)
    assert len(holders) < run.collection.threshold


@pytest.mark.slow
def test_lists_for_two_distant_arcs_are_acknowledged_by_too_few(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ring(monkeypatch)
    arc, _, rest = arcs(run)
    check_distant_arcs(run, arc, rest)


@pytest.mark.slow
def test_an_arc_cannot_be_cut_out(monkeypatch: pytest.MonkeyPatch) -> None:
    run = ring(monkeypatch)
    arc, gap, _ = arcs(run)
    check_cut_arc(run, arc, gap)


@pytest.mark.slow
def test_control_with_a_lower_threshold_the_arc_is_cut_out(monkeypatch: pytest.MonkeyPatch) -> None:
    """t = k/2 + 1: those left beside the gap answer for each other, and the sum comes out."""
    for module in (thresholds, descriptor_module):
        monkeypatch.setattr(module, "share_threshold", lambda *_: 6)
    monkeypatch.setattr("foedus.privacy.secagg.client.policy.share_threshold", lambda *_: 6)
    monkeypatch.setattr(graph, "COMPLETE_UP_TO", 16)
    made = federation(30)
    described = session(made, colluders=1, degree=10, min_survivors=15, num_coordinates=3, threshold=6)
    run = up_to(MaskingPhase.MASKED, made, described, policy=SumPolicy(colluding_percent=3))
    _, gap, _ = arcs(run)
    run.mask(gap)
    run.send()
    run.send()
    run.require_exact()


@pytest.mark.slow
def test_three_hundred_sites_on_a_ring() -> None:
    made = federation(300)
    colluders = 6
    degree = thresholds.ring_degree(300, colluders, 10)
    described = session(made, colluders=colluders, degree=degree, min_survivors=150, num_coordinates=2)
    run = up_to(MaskingPhase.MASKED, made, described, policy=SumPolicy(colluding_percent=2))
    order = list(run.collection.graph.order)
    half = degree // 2
    arc, gap = order[half : half + 6], order[:half] + order[half + 6 : 2 * half + 6]
    check_cut_arc(run, arc, gap)


def test_a_site_that_the_list_leaves_out_erases_and_says_no_more() -> None:
    run = up_to(MaskingPhase.MASKED)
    run.mask()
    victim = run.sites[VICTIM]
    without = [site for site in TEN.ids if site != VICTIM]
    requires(victim, survivors_message(run, without), "late")
    requires(victim, ack_list(run, view(run, without), list(run.sites.values())), "late")


# 6: too few


@pytest.mark.parametrize("left", [1, 4])
def test_a_sum_of_too_few_is_neither_asked_for_nor_given(left: int) -> None:
    run = up_to(MaskingPhase.MASKED)
    run.mask(absent=TEN.ids[left:])
    with pytest.raises(SecureSumFailed) as caught:
        run.send()
    assert caught.value.reason == "too-few"
    requires(run.sites[TEN.ids[0]], survivors_message(run, TEN.ids[:left]), "too-few")


# U1: a key list for each half of the sites


def halves(described: SessionDescriptor) -> list[Server]:
    """Each half of the honest sites is shown its own keys and the colluders', who play along in both."""
    whole = up_to(MaskingPhase.KEYS, described=described)
    parts = []
    for half in (TEN.ids[2:6], TEN.ids[6:]):
        members = sorted((*COLLUDERS, *half))
        sites = [Site(whole.sites[site].member, whole.sites[site].stored) for site in members]
        part = server(TEN, described, sites=sites)
        for site in members:
            part.take(whole.sites[site].sent[0])
        part.send()
        part.send()
        part.mask()
        parts.append(part)
    return parts


def test_a_key_list_for_each_half_does_not_give_two_sums() -> None:
    for part in halves(session(TEN)):
        part.send()
        for site in part.sites.values():
            requires(site, ack_list(part, site.state.view, list(part.sites.values())), "too-few")


def test_one_list_of_survivors_does_not_open_two_halves() -> None:
    parts = halves(session(TEN))
    masked = {site: message for part in parts for site, message in part.collection.masked.items()}
    everybody = encode_signed_list([masked[site] for site in TEN.ids])
    for part in parts:
        for site in part.sites.values():
            if site.id not in COLLUDERS:
                requires(site, frame(Kind.SURVIVORS, part.described.sid, everybody), "bad-list")


def test_control_with_a_quorum_among_those_with_keys_there_are_two_sums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SessionDescriptor, "needed_acks", thresholds.majority(6, 2))
    for part in halves(session(TEN)):
        part.send()
        part.send()
        assert len(part.require_exact().survivors) == 6


# U2: different lists of dealers for different sites


def test_two_groups_cannot_be_summed_apart() -> None:
    """Each half is told that only it has dealt shares: the masks within a half cancel, and two sums would show."""
    made = federation(12)
    run = up_to(MaskingPhase.SHARES, made, session(made, colluders=3, min_sites=6, min_survivors=6, num_coordinates=3))
    run.collection.close()
    half = made.ids[:6]
    for dealers in (half, made.ids[6:]):
        for site in dealers:
            sealed = tuple(
                replace(item, other=dealer)
                for dealer in dealers
                if dealer != site
                for item in run.collection.shares[dealer].sealed
                if item.other == site
            )
            message = frame(Kind.DELIVER, run.described.sid, Deliver(tuple(dealers), sealed).to_bytes())
            requires(run.sites[site], message, "too-few")  # t = 8 holders are needed, six are named


def test_a_survivor_that_has_dealt_no_shares_is_refused() -> None:
    made = TEN
    run = up_to(MaskingPhase.SHARES, made)
    run.collection.close()
    victim, left_out = run.sites[made.ids[0]], made.ids[9]
    dealers = tuple(site for site in made.ids if site != left_out)
    sealed = tuple(
        replace(item, other=dealer)
        for dealer in dealers
        if dealer != victim.id
        for item in run.collection.shares[dealer].sealed
        if item.other == victim.id
    )
    victim.receive(frame(Kind.DELIVER, run.described.sid, Deliver(dealers, sealed).to_bytes()))
    for site in made.ids[1:]:
        full = Deliver(
            made.ids,
            tuple(
                replace(item, other=dealer)
                for dealer in made.ids
                if dealer != site
                for item in run.collection.shares[dealer].sealed
                if item.other == site
            ),
        )
        run.sites[site].receive(frame(Kind.DELIVER, run.described.sid, full.to_bytes()))
    run.mask()
    requires(victim, survivors_message(run, made.ids), "bad-list")


def test_sites_that_were_shown_other_dealers_do_not_make_up_the_acks() -> None:
    """The acknowledged view covers keys and dealers too: the same survivors under other dealers are another view."""
    run = up_to(MaskingPhase.MASKED)
    run.mask()
    masked = [run.collection.masked[site] for site in TEN.ids[:8]]
    keys = list(run.collection.keys.values())
    sid = run.described.sid
    views = {
        view_digest(sid, keys, TEN.ids, masked),
        view_digest(sid, keys, TEN.ids[:9], masked),
        view_digest(sid, keys[:9], TEN.ids[:9], masked),
        view_digest(sid, keys, TEN.ids, masked[:7]),
    }
    assert len(views) == 4


# bytes


@pytest.mark.parametrize("change", ["cut", "longer", "huge", "kind"])
def test_frames_of_the_server_that_are_not_right_end_the_session_or_are_ignored(change: str) -> None:
    run = up_to(MaskingPhase.KEYS)
    message = run.collection.close()[TEN.ids[0]]
    wrong = {
        "cut": message[:-1],
        "longer": message + b"\0",
        "huge": message + bytes(1 << 20),
        "kind": bytes([Kind.SURVIVORS]) + message[1:],
    }[change]
    requires(run.sites[TEN.ids[0]], wrong, "bad-message", ended=change != "huge")


# forged lists


def test_survivors_that_did_not_sign_are_refused() -> None:
    run = up_to(MaskingPhase.MASKED)
    run.mask()
    messages = list(run.collection.masked.values())
    messages.sort(key=lambda message: message.sender)
    forged = [*messages[:-1], replace(messages[-1], body=b"?" * 32)]
    requires(
        run.sites[TEN.ids[0]], frame(Kind.SURVIVORS, run.described.sid, encode_signed_list(forged)), "bad-signature"
    )


def test_another_masked_update_of_mine_is_refused() -> None:
    """Even one that is signed with this site's key, as a thief of the key could."""
    run = up_to(MaskingPhase.MASKED)
    run.mask()
    messages = sorted(run.collection.masked.values(), key=lambda message: message.sender)
    site = run.sites[TEN.ids[0]]
    other = sign(site.member.key, Kind.MASKED, run.described.sid, b"?" * 32)
    requires(site, frame(Kind.SURVIVORS, run.described.sid, encode_signed_list([other, *messages[1:]])), "bad-list")


def test_acks_that_nobody_signed_are_refused() -> None:
    run = up_to(MaskingPhase.ACKS)
    site = run.sites[TEN.ids[0]]
    acks = [SignedMessage(Kind.ACK, run.described.sid, sender, site.state.view, b"x" * 64) for sender in TEN.ids]
    requires(site, frame(Kind.ACK_LIST, run.described.sid, encode_signed_list(acks)), "bad-signature")


def test_acks_of_sites_outside_the_sum_do_not_count() -> None:
    run = up_to(MaskingPhase.MASKED)
    run.mask(absent={TEN.ids[9]})
    run.send()
    site = run.sites[TEN.ids[0]]
    requires(site, ack_list(run, site.state.view, list(run.sites.values())), "bad-list")


@pytest.mark.parametrize("change", ["missing", "extra", "order"])
def test_deliveries_other_than_of_every_dealer_are_refused(change: str) -> None:
    run = up_to(MaskingPhase.SHARES)
    site = TEN.ids[0]
    honest = Deliver.from_bytes(run.collection.close()[site][33:])
    sealed = {
        "missing": honest.sealed[1:],
        "extra": (*honest.sealed, replace(honest.sealed[0], other=site)),
        "order": honest.sealed[::-1],
    }[change]
    message = frame(Kind.DELIVER, run.described.sid, replace(honest, sealed=sealed).to_bytes())
    requires(run.sites[site], message, "bad-list")
