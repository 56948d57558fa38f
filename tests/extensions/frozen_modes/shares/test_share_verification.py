"""Disputes over shares: excluding a Byzantine site excludes at most one honest site with it."""

from __future__ import annotations

from foedus.extensions.frozen_modes.server.share_verification import resolve_disputes
from hypothesis import given
from hypothesis import strategies as st

SITES = [bytes([number]) * 16 for number in range(12)]


@given(st.data())
def test_no_contradiction_is_left_in_and_each_liar_takes_one_honest_site_at_most(data: st.DataObject) -> None:
    most = data.draw(st.integers(0, 4))
    liars = set(data.draw(st.lists(st.sampled_from(SITES), max_size=most, unique=True)))
    two = st.tuples(st.sampled_from(SITES), st.sampled_from(SITES))
    drawn = data.draw(st.sets(two, max_size=40))
    contradictions = {pair for pair in drawn if liars & set(pair) and (pair[0] != pair[1] or pair[0] in liars)}
    known = data.draw(st.sets(st.sampled_from(sorted(liars)))) if liars else set()
    outcome = resolve_disputes(known, contradictions, most)
    assert all(set(pair) & outcome.excluded for pair in contradictions)
    assert outcome.faulty <= liars
    assert all(set(pair) & liars for pair in outcome.pairs)
    assert outcome.num_faulty <= len(liars)
    assert len(outcome.excluded - liars) <= len(liars)
