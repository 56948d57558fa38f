"""The roster key's signature covers each member's name, key and role."""

from contextlib import suppress
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import ProtocolError
from foedus.privacy.secagg.crypto.roster import create_roster
from foedus.privacy.submitters.members import MemberRoster, Role, RosterMember, create_member_roster
from foedus.privacy.submitters.roster import SubmitterRoster, create_submitter_roster

KEY = Ed25519PrivateKey.from_private_bytes(b"o" * 32)
PUBLIC = KEY.public_key().public_bytes_raw()
BERLIN, HOST = RosterMember("berlin", b"a" * 32, Role.SITE), RosterMember("cloud", b"b" * 32, Role.HOST)
ROSTER = create_roster(KEY, "hearts", 3, (BERLIN.signing_key, HOST.signing_key))
LISTED = create_member_roster(KEY, ROSTER, [HOST, BERLIN])


def test_no_byte_can_change():
    data = LISTED.to_bytes()
    assert MemberRoster.from_bytes(data) == LISTED
    assert LISTED.is_signed_by(PUBLIC, "hearts")
    assert not LISTED.is_signed_by(PUBLIC, "lungs")
    for index in range(len(data)):
        with suppress(ProtocolError):
            changed = MemberRoster.from_bytes(data[:index] + bytes([data[index] ^ 1]) + data[index + 1 :])
            assert not changed.is_signed_by(PUBLIC, "hearts")
    assert not replace(LISTED, members=(BERLIN, replace(HOST, role=Role.SITE))).is_signed_by(PUBLIC, "hearts")


def test_the_list_names_each_key_of_one_roster():
    assert LISTED.describes(ROSTER)
    assert not LISTED.describes(create_roster(KEY, "hearts", 4, ROSTER.public_keys))
    assert not create_member_roster(KEY, ROSTER, [BERLIN]).describes(ROSTER)


@pytest.mark.parametrize("fields", [{"name": "berlin"}, {"name": "a\x1b[1A"}, {"role": "boss"}])
def test_invalid_entries_are_refused(fields):
    with pytest.raises(ProtocolError, match="list of members"):
        MemberRoster.from_bytes(create_member_roster(KEY, ROSTER, [BERLIN, replace(HOST, **fields)]).to_bytes())


def test_the_list_of_submitters_states_under_its_signature_that_there_are_names():
    signed = create_submitter_roster(KEY, "hearts", 3, {"ada": "1" * 64}, has_members=True)
    read = SubmitterRoster.from_bytes(signed.to_bytes())
    assert (read.keys, read.has_members, read.is_signed_by(PUBLIC, "hearts")) == ({"ada": "1" * 64}, True, True)
    assert not replace(read, has_members=False).is_signed_by(PUBLIC, "hearts")
