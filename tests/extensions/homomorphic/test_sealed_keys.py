"""A run's key reaches the sites that it is sealed to, for that run alone."""

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import Corrupt, ProtocolError
from foedus.privacy.secagg.crypto.keys import public_key
from foedus.privacy.secrets import Secret
from foedus.privacy.submitters.key_store import KeyStore
from foedus.privacy.submitters.sealed_keys import convert_private_key, convert_public_key, open_key, seal_key

SITES = [Ed25519PrivateKey.from_private_bytes(bytes([index]) * 32) for index in range(8)]
PUBLIC = [site.public_key().public_bytes_raw() for site in SITES]
KEY, OTHER_KEY = Secret(b"k" * 32), Secret(b"o" * 32)


def test_converted_public_keys_equal_those_that_openssl_derives():
    assert [convert_public_key(key) for key in PUBLIC] == [public_key(convert_private_key(site)) for site in SITES]


def test_only_the_named_sites_open_the_key_and_only_for_its_run():
    chain = [seal_key(KEY, "run", PUBLIC[:2]), None, seal_key(KEY, "run", PUBLIC[2:3])]
    assert [open_key(chain, "run", site) for site in SITES[:4]] == [KEY, KEY, KEY, None]
    assert open_key(chain, "other", SITES[0]) is None


def test_an_amendment_cannot_give_a_site_another_key():
    amendment = seal_key(OTHER_KEY, "run", PUBLIC[1:2])
    assert open_key([seal_key(KEY, "run", PUBLIC[:1]), amendment], "run", SITES[1]) is None
    assert open_key([None, amendment], "run", SITES[1]) is None


def test_a_stored_key_is_private_and_damage_is_named(tmp_path):
    store = KeyStore(tmp_path / "keys")
    store.add("run", KEY)
    assert (store.find("run"), store.find("other"), store.locate("run").stat().st_mode & 0o077) == (KEY, None, 0)
    store.locate("run").write_text("abc")
    with pytest.raises(Corrupt, match="64 hexadecimal digits"):
        store.find("run")
    with pytest.raises(ProtocolError, match="not the ID of a run"):
        store.locate("../run")
