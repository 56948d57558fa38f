"""Honest sites send no key after an invalid session offer, and no share after an invalid key list."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.privacy.secagg.client.model_reuse import ModelUse
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.crypto.prg import Ring
from foedus.privacy.secagg.crypto.roster import create_roster
from foedus.privacy.secagg.crypto.signing import Kind, SignedMessage, sign
from foedus.privacy.secagg.parameters import thresholds
from foedus.privacy.secagg.parameters.descriptor import Mode, SessionDescriptor
from foedus.privacy.secagg.protocol.messages import Keys, Offer, encode_signed_list, frame
from foedus.privacy.secagg.server.state_machine import MaskingPhase, MaskingServer
from malicious_servers import TEN, requires, up_to
from masked_sessions import FEDERATION, Server, Site, federation, local, public, session

pytestmark = pytest.mark.adversarial


# 3, 4: keys


def key_list(run: Server, messages: Sequence[SignedMessage]) -> bytes:
    return frame(Kind.KEY_LIST, run.described.sid, encode_signed_list(messages))


def swapped(run: Server) -> list[SignedMessage]:
    mine = run.collection.keys[TEN.ids[4]]
    body = Keys.from_bytes(mine.body)
    forged = replace(mine, body=replace(body, mask_key=body.seal_key).to_bytes())
    return [forged if message is mine else message for message in run.collection.keys.values()]


def invented(run: Server) -> list[SignedMessage]:
    stranger = sign(Ed25519PrivateKey.generate(), Kind.KEYS, run.described.sid, run.collection.keys[TEN.ids[4]].body)
    return sorted([*run.collection.keys.values(), stranger], key=lambda message: message.sender)


def twice(run: Server) -> list[SignedMessage]:
    messages = list(run.collection.keys.values())
    return [messages[0], *messages]


def unsorted(run: Server) -> list[SignedMessage]:
    return list(run.collection.keys.values())[::-1]


def without_me(run: Server) -> list[SignedMessage]:
    return list(run.collection.keys.values())[1:]


def other_keys_of_mine(run: Server) -> list[SignedMessage]:
    messages = list(run.collection.keys.values())
    body = Keys(b"1" * 32, b"2" * 32, b"3" * 32).to_bytes()
    return [sign(run.sites[TEN.ids[0]].member.key, Kind.KEYS, run.described.sid, body), *messages[1:]]


def colluder_sends(keys: Callable[[Keys], Keys]) -> Callable[[Server], list[SignedMessage]]:
    """The last site signs keys of its own choice."""

    def made(run: Server) -> list[SignedMessage]:
        messages = list(run.collection.keys.values())
        body = keys(Keys.from_bytes(messages[1].body))
        last = run.sites[TEN.ids[-1]]
        return [*messages[:-1], sign(last.member.key, Kind.KEYS, run.described.sid, body.to_bytes())]

    return made


@pytest.mark.parametrize(
    ("messages", "code"),
    [
        (swapped, "bad-signature"),
        (invented, "not-in-roster"),
        (twice, "bad-list"),
        (unsorted, "bad-list"),
        (without_me, "bad-list"),
        (other_keys_of_mine, "bad-list"),
        (colluder_sends(lambda other: replace(other, commitment=bytes(32))), "bad-key"),
        (colluder_sends(lambda _: Keys(b"9" * 32, b"9" * 32, bytes(32))), "bad-key"),
        (colluder_sends(lambda _: Keys(b"9" * 32, bytes(32), bytes(32))), "bad-key"),
        (colluder_sends(lambda _: Keys(bytes([1, *[0] * 31]), b"9" * 32, bytes(32))), "bad-key"),
        (lambda run: list(run.collection.keys.values())[:4], "too-few"),
    ],
)
def test_bad_key_lists_are_refused_before_a_share_is_sent(
    messages: Callable[[Server], list[SignedMessage]], code: str
) -> None:
    run = up_to(MaskingPhase.KEYS)
    run.send(absent=TEN.ids)  # sorts the keys; the honest list goes to nobody
    requires(run.sites[TEN.ids[0]], key_list(run, messages(run)), code)
    assert all(message[0] == Kind.KEYS for message in run.sites[TEN.ids[0]].sent)


def joined(described: SessionDescriptor, made: Any = TEN, *, policy: SumPolicy | None = None, **known: Any) -> Site:
    site = made.sites(policy or SumPolicy())[0]
    roster = known.pop("roster", made.roster)
    offer = Offer(described.to_bytes(), roster.to_bytes())
    site.join(frame(Kind.OFFER, described.sid, offer.to_bytes()), local(described, **known))
    return site


def test_a_roster_with_an_invented_site_is_refused() -> None:
    stranger = federation(1, seed=9)
    forged = create_roster(
        Ed25519PrivateKey.generate(), FEDERATION, 2, (*TEN.roster.public_keys, public(stranger.keys[0]))
    )
    described = session(TEN, participants=tuple(sorted((*TEN.ids, *stranger.ids))), threshold=7)
    for roster, code in ((forged, "bad-signature"), (TEN.roster, "not-in-roster")):
        site = joined(replace(described, roster_digest=roster.digest), roster=roster)
        assert (site.refusal is not None and site.refusal.code) == code
        assert not site.sent


def test_a_session_without_me_is_refused() -> None:
    described = session(TEN, participants=TEN.ids[1:], threshold=thresholds.majority(9, 2))
    site = joined(described)
    assert site.refusal is not None
    assert site.refusal.code == "bad-list"


# 5: parameters


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"threshold": 6}, "threshold is 6, this site computes 7"),
        ({"threshold": 8}, "threshold is 8"),
        ({"colluders": 1, "threshold": 6}, "tolerates 1 colluding"),
        ({"min_sites": 4}, "min_sites is 4"),
        ({"min_sites": 11}, "10 sites take part"),
        ({"colluders": 3, "threshold": 7, "min_sites": 5}, "and 3 honest sites need"),
        ({"min_survivors": 4}, "min_survivors (the fewest updates in a sum) is 4, this site expects 5"),
        ({"ring": Ring.W16}, "overflow the 16-bit integers"),
        ({"scale": 1e8}, "overflow the 32-bit integers"),
        ({"weighted": True, "fixed_point": None}, "example weights need the fixed-point format"),
        ({"rule": "multi-krum"}, "'multi-krum' needs more"),
        ({"clip_norm": 1e-9}, "clip norm 1e-09 is outside"),
        ({"scale": 0.5}, "scale 0.5 is outside"),
        ({"federation": "lungs"}, "another federation"),
        ({"roster_digest": bytes(32)}, "another roster"),
    ],
)
def test_masked_sums_against_the_policy_get_no_key(changes: dict[str, Any], words: str) -> None:
    site = joined(session(TEN, **changes))
    assert not site.sent
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    assert words in site.refusal.reason


def test_few_sites_and_modes_not_allowed_get_no_key() -> None:
    few = federation(4)
    loose = {"colluders": 1, "min_sites": 4, "min_survivors": 4}
    assert "min_sites is 4" in str(joined(session(few, **loose), few).refusal)
    assert joined(session(few, **loose), few, policy=SumPolicy(min_sites=4, min_survivors=4)).sent
    assert "protection 'masks'" in str(joined(session(TEN), policy=SumPolicy(modes=frozenset())).refusal)


@pytest.mark.parametrize("mode", [Mode.GROUPS, Mode.SKETCH, Mode.SHARES])
def test_removed_modes_get_no_key_under_any_policy(mode: Mode) -> None:
    site = joined(session(TEN, mode=mode), policy=SumPolicy(modes=frozenset(Mode)))
    assert not site.sent
    assert f"does not allow the protection '{mode.name.lower()}'" in site.refusal.reason


@pytest.mark.parametrize("place", [2, 14 + 2 + 8 + 4])  # suite; mode, after two names, the round and the attempt
def test_unknown_suites_and_modes_are_against_the_policy(place: int) -> None:
    data = bytearray(session(TEN).to_bytes())
    place = place if place == 2 else 2 + 1 + 7 + 7 + 8 + 4
    assert data[place] == 1
    data[place] = 77
    site = TEN.sites(SumPolicy())[0]
    offer = Offer(bytes(data), TEN.roster.to_bytes())
    site.join(frame(Kind.OFFER, b"s" * 32, offer.to_bytes()), local(session(TEN)))
    assert site.refusal is not None
    assert site.refusal.code == "policy"


def test_a_session_under_another_id_is_refused() -> None:
    described = session(TEN)
    site = TEN.sites(SumPolicy())[0]
    offer = Offer(described.to_bytes(), TEN.roster.to_bytes())
    site.join(frame(Kind.OFFER, b"s" * 32, offer.to_bytes()), local(described))
    assert site.refusal is not None
    assert site.refusal.code == "bad-message"


# 10, 11: models


@pytest.mark.parametrize("what", ["model_digest", "config_digest", "layout_digest"])
def test_another_model_for_one_site_is_refused_by_it(what: str) -> None:
    site = joined(session(TEN), **{what: b"?" * 32})
    assert not site.sent
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    other = session(TEN, **{what: b"?" * 32})
    assert other.sid != session(TEN).sid  # and with its own descriptor it is in no common session


def test_another_length_is_refused() -> None:
    assert "sums 40 values, but this site expects 41" in str(joined(session(TEN), num_coordinates=41).refusal)


@pytest.mark.parametrize("summed", [frozenset(TEN.ids), None])
def test_a_round_replayed_with_the_same_model_and_one_site_fewer_is_refused(summed) -> None:
    described = session(TEN, round=4, participants=TEN.ids[:9], threshold=thresholds.majority(9, 2))
    site = joined(described, trainings=(ModelUse("spring", 3, 2, summed),))
    assert not site.sent
    assert site.refusal is not None
    assert site.refusal.code == "policy"
    assert site.refusal.reason.startswith("model-reused: this model was used in round 3 of run spring")
    assert joined(described).sent


def test_a_round_in_which_a_model_was_masked_stays_that_model_s() -> None:
    """Or the site would remember the round as another model's, and the first could be summed from once more."""
    run = up_to(MaskingPhase.MASKED)
    run.mask()
    site = run.sites[TEN.ids[0]]
    other = replace(run.described, attempt=2, model_digest=b"?" * 32)
    before = site.state
    assert site.join(MaskingServer(other, TEN.roster).offer(), local(other, model_digest=b"?" * 32)) is None
    assert site.refusal is not None
    assert "another model in this round" in site.refusal.reason
    assert site.state == before
