"""Merkle trees match RFC 6962, and inclusion proofs verify only for entries in the tree."""

from __future__ import annotations

import pytest
from foedus.privacy.merges.merkle import proof, root, root_from_proof
from hypothesis import given
from hypothesis import strategies as st

# The entries and roots with which Certificate Transparency's implementations test themselves.
ENTRIES = [
    bytes.fromhex(text)
    for text in (
        "",
        "00",
        "10",
        "2021",
        "3031",
        "40414243",
        "5051525354555657",
        "606162636465666768696a6b6c6d6e6f",
    )
]
ROOTS = (
    "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855",
    "6e340b9cffb37a989ca544e6bb780a2c78901d3fb33738768511a30617afa01d",
    "fac54203e7cc696cf0dfcb42c92a1d9dbaf70ad9e621f4bd8d98662f00e3c125",
    "aeb6bcfe274b70a14fb067a5e5578264db0fa9b51af5e0ba159158f329e06e77",
    "d37ee418976dd95753c1c73862b9398fa2a2cf9b4ff0fdfe8b30cd95209614b7",
    "4e3bbb1f7b478dcfe71fb631631519a3bca12c9aefca1612bfce4c13a86264d4",
    "76e67dadbcdf1e10e1b74ddc608abd2f98dfb16fbce75277b5232a127f2087ef",
    "ddb89be403809e325750d3d263cd78929c2942b7942a34b77e122c9594a74c8c",
    "5dc9da79a70659a9ad559cb701ded9a2ab9d823aad2f4960cfe370eff4604328",
)


@pytest.mark.parametrize("count", range(len(ROOTS)))
def test_the_roots_are_those_of_certificate_transparency(count):
    assert root(ENTRIES[:count]).hex() == ROOTS[count]


@given(st.lists(st.binary(max_size=4), min_size=1, max_size=20, unique=True), st.data())
def test_a_proof_leads_to_the_root_from_its_entry_at_its_place_alone(entries, data):
    place, other = (data.draw(st.integers(0, len(entries) - 1)) for _ in range(2))
    beside = proof(entries, place)
    assert len(beside) <= len(entries).bit_length()
    assert root_from_proof(entries[place], place, len(entries), beside) == root(entries)
    if other != place:
        assert root_from_proof(entries[other], place, len(entries), beside) != root(entries)
        assert root_from_proof(entries[place], other, len(entries), beside) != root(entries)
    for wrong in (beside[:-1], (*beside, bytes(32))):
        assert root_from_proof(entries[place], place, len(entries), wrong) != root(entries) or wrong == beside


def test_a_node_is_no_entry():
    node = b"".join(root([entry]) for entry in ENTRIES[:2])
    assert root([node]) != root(ENTRIES[:2])
    assert root_from_proof(node, 0, 1, ()) != root(ENTRIES[:2])


@pytest.mark.parametrize(("place", "count"), [(-1, 3), (3, 3), (0, 0), (0, 1 << 5000)])
def test_what_is_no_place_has_no_proof(place, count):
    assert root_from_proof(b"", place, count, (bytes(32),)) is None
