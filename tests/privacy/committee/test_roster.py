"""The signed list of committee candidates: encoding, signature and binding to one roster."""

from __future__ import annotations

from dataclasses import replace

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from foedus.errors import AccessDenied, ConfigError, ProtocolError
from foedus.privacy.committee.roster import Candidate, CommitteeRoster, Selection, create_committee_roster
from foedus.privacy.peers.records import SERVER_NAME, PeerRecord
from foedus.privacy.pki.identity import Identity
from foedus.privacy.secagg.crypto.roster import create_roster

OPERATOR, OTHER = (Ed25519PrivateKey.from_private_bytes(seed * 32) for seed in (b"o", b"p"))
PUBLIC = OPERATOR.public_key().public_bytes_raw()
SITES = tuple(Candidate(name, name.encode() * 32) for name in "abcdefg")
SERVER = Candidate(SERVER_NAME, b"s" * 32)
ROSTER = create_roster(OPERATOR, "hearts", 3, tuple(site.signing_key for site in SITES))
COMMITTEE = create_committee_roster(OPERATOR, ROSTER, (*SITES[:4], SERVER), Selection.WITH_SERVER)


def test_round_trip_keeps_the_order_and_the_signature():
    decoded = CommitteeRoster.from_bytes(COMMITTEE.to_bytes())
    decoded.verify(PUBLIC, ROSTER)
    assert decoded == COMMITTEE
    assert decoded.names == ("a", "b", "c", "d", "@server")
    assert [candidate.is_server for candidate in decoded.candidates] == [False] * 4 + [True]


def test_every_altered_or_truncated_encoding_is_refused():
    data = COMMITTEE.to_bytes()
    flipped = [data[:i] + bytes([data[i] ^ 1]) + data[i + 1 :] for i in range(len(data))]
    for altered in (*flipped, *(data[:i] for i in range(len(data))), data + b"\0", bytes(1 << 20)):
        with pytest.raises((ProtocolError, AccessDenied)):
            CommitteeRoster.from_bytes(altered).verify(PUBLIC, ROSTER)


@pytest.mark.parametrize(
    ("committee", "roster", "reason"),
    [
        (create_committee_roster(OTHER, ROSTER, SITES[:4]), ROSTER, "not signed by the roster key"),
        (replace(COMMITTEE, candidates=COMMITTEE.candidates[::-1]), ROSTER, "not signed by the roster key"),
        (COMMITTEE, create_roster(OPERATOR, "hearts", 4, ROSTER.public_keys), "another roster"),
        (COMMITTEE, create_roster(OPERATOR, "hearts", 3, (*ROSTER.public_keys, b"x" * 32)), "another roster"),
        (create_committee_roster(OPERATOR, ROSTER, (*SITES[:3], Candidate("x", b"x" * 32))), ROSTER, "not on roster"),
        (
            create_committee_roster(OPERATOR, ROSTER, (*SITES[:3], replace(SITES[3], name=SERVER_NAME))),
            ROSTER,
            "server with the key of a site",
        ),
    ],
)
def test_verify_refuses_another_signer_roster_or_key(committee, roster, reason):
    with pytest.raises(AccessDenied, match=reason):
        committee.verify(PUBLIC, roster)


@pytest.mark.parametrize(
    "candidates",
    [
        SITES[:3],
        SITES,
        (*SITES[:3], replace(SITES[3], name="a")),
        (*SITES[:3], replace(SITES[0], name="d")),
        (*SITES[:3], replace(SITES[3], name="d\x1b[1A")),
        (*SITES[:3], Candidate("d", b"short")),
    ],
)
def test_invalid_lists_cannot_be_signed(candidates):
    with pytest.raises(ConfigError):
        create_committee_roster(OPERATOR, ROSTER, candidates)


def test_a_record_needs_both_the_name_and_the_key_of_a_candidate():
    record = PeerRecord("b", 1, "", SITES[1].signing_key, bytes(32))
    assert COMMITTEE.index_of(record) == 1
    assert COMMITTEE.index_of(replace(record, site="c")) is None


def test_no_site_can_take_the_servers_name():
    with pytest.raises(ConfigError):
        Identity("hearts", "site", SERVER_NAME)
