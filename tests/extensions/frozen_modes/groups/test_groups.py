"""Secure aggregation in groups: the pseudorandom partition of sites, group thresholds and validation."""

from __future__ import annotations

import hashlib
from dataclasses import fields, replace
from fractions import Fraction
from math import comb

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR
from foedus.errors import SecureSumFailed
from foedus.extensions.frozen_modes.parameters.groups import (
    assign_groups,
    check_grouping,
    colluders_in_group,
    derive_group_sessions,
    find_group_session,
    group_sizes,
    num_groups,
    split_into_groups,
)
from foedus.privacy.secagg.client.policy import SumPolicy
from foedus.privacy.secagg.parameters.descriptor import Mode
from hypothesis import given, settings
from hypothesis import strategies as st
from masked_sessions import federation
from secure_groups import grouped, policy

MADE = federation(25)
BASE = grouped(MADE, 5)


@given(st.integers(1, 200), st.data())
def test_groups_are_a_partition_into_sizes_that_differ_by_one(n: int, data: st.DataObject) -> None:
    g = data.draw(st.integers(1, n))
    sizes = group_sizes(n, g)
    assert sum(sizes) == n
    assert len(sizes) == num_groups(n, g) == n // g
    assert min(sizes) >= g
    assert max(sizes) - min(sizes) <= 1
    order = [number.to_bytes(16, "big") for number in range(n)]
    groups = split_into_groups(order[::-1], g)
    assert sorted(site for group in groups for site in group) == order
    assert all(list(group) == sorted(group) for group in groups)
    assert tuple(map(len, groups)) == sizes


def test_the_order_by_another_hand() -> None:
    """Fisher-Yates over AES-256-CTR words of four bytes, keyed by federation and run."""
    seed = hashlib.sha256(b"fl-sa/v1/groups" + b"\x06hearts" + b"\x06spring").digest()
    stream = Cipher(AES(seed), CTR(bytes(16))).encryptor().update(bytes(400))
    order, at = list(MADE.ids), 0
    for last in range(24, 0, -1):
        word = int.from_bytes(stream[at : at + 4], "little")
        assert word < 2**32 - 2**32 % (last + 1)  # none is drawn again here
        order[last], order[word % (last + 1)] = order[word % (last + 1)], order[last]
        at += 4
    assert assign_groups(BASE) == tuple(tuple(sorted(order[start : start + 5])) for start in range(0, 25, 5))


def test_a_group_s_session_is_bound_to_the_whole_and_to_its_number() -> None:
    sessions = derive_group_sessions(BASE)
    for place, one in enumerate(sessions):
        bound = hashlib.sha256(b"fl-sa/v1/group" + BASE.sid + place.to_bytes(4, "big")).digest()
        assert one.config_digest == bound
        assert one.participants == assign_groups(BASE)[place]
        assert (one.colluders, one.threshold, one.needed_acks) == (1, 4, 4)
        changed = {"participants", "config_digest", "colluders", "threshold"}
        assert all(getattr(one, f.name) == getattr(BASE, f.name) for f in fields(one) if f.name not in changed)
        assert all(find_group_session(BASE, site) == one for site in one.participants)
    other = derive_group_sessions(replace(BASE, deadlines_seconds=(1, 2, 3, 4, 5)))
    assert len({one.sid for one in (*sessions, *other, BASE)}) == 11


# colluders in one group


@settings(max_examples=40)
@given(st.integers(2, 60), st.data())
def test_few_colluders_may_all_meet_in_a_group(n: int, data: st.DataObject) -> None:
    """As an upper bound on what can happen at all; for few sites it is met, since a server can try runs' names."""
    g, c = data.draw(st.integers(2, n)), data.draw(st.integers(0, n - 1))
    bound = colluders_in_group(n, c, g)
    beside = max(group_sizes(n, g)) - 1
    assert bound <= min(c, beside)
    above = sum(comb(c, x) * comb(n - 1 - c, beside - x) for x in range(bound + 1, min(c, beside) + 1))
    assert n * Fraction(above, comb(n - 1, beside)) < Fraction(1, 2**80)
    assert bound == min(c, beside)


# what is wrong with a grouping


def fault(n: int, g: int, f: int, c: int = 0, rule: str = "trimmed-mean", **limits: int) -> str | None:
    return check_grouping(n, g, byzantine=f, colluders=c, rule=rule, **limits)


@pytest.mark.parametrize(
    ("found", "sentence"),
    [
        (fault(20, 4, 1), "groups of 4 sites are too small to hide an update in, expected at least 5"),
        (fault(4, 5, 0), "4 sites are fewer than one group of 5"),
        (
            fault(20, 5, 2),
            "Needs 25 sites (5 groups of 5) for trimmed-mean to tolerate 2 Byzantine; you have 20.",
        ),
        (
            fault(30, 10, 2, rule="median"),
            "Needs 50 sites (5 groups of 10) for median to tolerate 2 Byzantine; you have 30. "
            "Add sites or lower secure.group_size to 6.",
        ),
        (
            fault(50, 5, 4, 5),
            "Needs 3 honest sites per group; a group of 5 may contain 4 of the 5 colluding sites. "
            "Raise secure.group_size or lower secure.colluders.",
        ),
    ],
)
def test_invalid_grouping_message(found: str | None, sentence: str) -> None:
    assert found == sentence


def test_groups_are_no_protection_by_default() -> None:
    with pytest.raises(SecureSumFailed, match="does not allow the protection 'groups'"):
        SumPolicy().require(BASE)
    assert Mode.GROUPS not in SumPolicy().modes
    for rule in ("median", "multi-krum", "mean"):  # what becomes of the sums is not a site's affair
        policy().require(replace(BASE, rule=rule))
