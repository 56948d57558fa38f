"""Other sites are known by the operator's roster and allowed by the site's own policy, whatever the server says."""

from __future__ import annotations

import time
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.client_sdk.home import SiteHome
from foedus.client_sdk.peers.trust import Trust
from foedus.client_sdk.secagg.store import SumStore
from foedus.errors import AccessDenied, ConfigError, SiteVeto
from foedus.privacy.peers.records import PeerCard, signed_card
from foedus.privacy.pki import certificates as c
from foedus.privacy.pki.identity import Identity
from foedus.privacy.secagg.crypto.roster import signed_roster

OPERATOR = Ed25519PrivateKey.generate()
KEYS = {site: Ed25519PrivateKey.generate() for site in ("anna", "berlin")}
PUBLIC = {site: key.public_key().public_bytes_raw() for site, key in KEYS.items()}

SOME_KEY = bytes([9]) + bytes(31)


def card(site, key="", **changes):
    signer = key or site
    return replace(signed_card(KEYS[signer], "hearts", PeerCard(site, 1, "", PUBLIC[signer], SOME_KEY)), **changes)


def roster(version, *sites, operator=OPERATOR, federation="hearts"):
    return signed_roster(operator, federation, version, tuple(PUBLIC[site] for site in sites)).to_bytes()


@pytest.fixture
def trust(tmp_path):
    home, now = SiteHome(tmp_path), time.time()
    authority, key = c.new_authority("hearts", now, 1000), c.new_key_pem()
    identity = Identity("hearts", "site", "cork")
    home.certificate.write_bytes(c.issue(*authority, c.new_request(key, "cork"), identity, now, 1000))
    home.roster_key.write_text(OPERATOR.public_key().public_bytes_raw().hex())
    home.policy.write_text('[peers]\n"*" = "any"\n')
    store = SumStore.open(home.sums)
    yield Trust(home, store)
    store.close()


def test_who_is_on_the_newest_roster_is_known(trust):
    members = {site: card(site) for site in KEYS}
    assert trust.among(members) == frozenset()  # no roster was heard yet
    trust.hear(roster(2, "anna", "berlin"))
    assert trust.among(members) == {"anna", "berlin"}
    trust.hear(roster(3, "berlin"))
    assert trust.among(members) == {"berlin"}
    with pytest.raises(AccessDenied, match="not on the operator's roster"):
        trust.require(members["anna"])
    with pytest.raises(AccessDenied, match="version 2, and version 3 has been seen"):
        trust.hear(roster(2, "anna", "berlin"))
    again = Trust(trust.home, trust.store)  # after a restart too
    with pytest.raises(AccessDenied, match="version 3 has been seen"):
        again.hear(roster(2, "anna", "berlin"))


def test_a_roster_that_the_operator_has_not_signed_changes_nothing(trust):
    trust.hear(roster(1, "anna"))
    for forged in (
        roster(2, "anna", "berlin", operator=Ed25519PrivateKey.generate()),
        roster(2, "anna", "berlin", federation="lungs"),
        b"no roster",
    ):
        with pytest.raises(AccessDenied, match="the server's roster is refused"):
            trust.hear(forged)
    assert trust.among({"anna": card("anna"), "berlin": card("berlin")}) == {"anna"}


def test_no_card_goes_for_another(trust):
    trust.hear(roster(1, "anna", "berlin"))
    assert trust.among({"anna": card("berlin")}) == frozenset()
    assert trust.among({"anna": card("anna", exchange_key=bytes(31) + b"\x09")}) == frozenset()
    # What only the server certifies is the name: against that the policy names the key.
    posing = card("anna", key="berlin")
    assert trust.among({"anna": posing}) == {"anna"}
    trust.home.policy.write_text(f'[peers]\nanna = "{card("anna").id.hex()}"\n')
    assert trust.among({"anna": posing}) == frozenset()
    assert trust.among({"anna": card("anna")}) == {"anna"}
    with pytest.raises(SiteVeto, match="signs with the key"):
        trust.require(posing)


def test_without_a_pinned_key_nobody_is_known(trust):
    trust.home.roster_key.unlink()
    with pytest.raises(ConfigError, match="has pinned no roster key"):
        trust.hear(roster(1, "anna"))


def test_a_key_that_was_replaced_is_sealed_to_no_more(trust):
    """Whoever has stolen it since, and has the server on its side, would read what follows."""

    trust.hear(roster(1, "anna"))
    for incarnation, number, believed in ((5, 1, True), (4, 1, True), (7, 2, True), (5, 1, False), (6, 2, True)):
        shown = PeerCard("anna", incarnation, "", PUBLIC["anna"], bytes([number]) * 32)
        assert bool(trust.among({"anna": signed_card(KEYS["anna"], "hearts", shown)})) == believed, incarnation


def test_a_key_with_which_nobody_can_make_masks_keeps_its_own_site_out_and_no_other(trust):
    trust.hear(roster(1, "anna", "berlin"))
    useless = signed_card(KEYS["anna"], "hearts", PeerCard("anna", 1, "", PUBLIC["anna"], bytes(32)))
    assert trust.among({"anna": useless, "berlin": card("berlin")}) == {"berlin"}
