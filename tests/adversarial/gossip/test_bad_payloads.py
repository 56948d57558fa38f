"""Gossip mixing keeps a site's model finite for any well-formed message from a Byzantine neighbour."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from foedus.aggregators.gossip.mixing import create_gossip_method, mix_if_finite
from foedus.aggregators.gossip.state import JOINING, GossipMessage, GossipState
from foedus.plan import Gossip
from hypothesis import given
from hypothesis import strategies as st

SIZE = 3
PLANS = [{"mixing": name} for name in ("average", "epidemic", "push-sum", "choco")]
PLANS += [{"mixing": "clipped", "clip": 1.0}, {"topology": "cyclic"}]
BOTH_WAYS = frozenset({("a", "eve"), ("eve", "a")})


@st.composite
def parcels(draw: st.DrawFn) -> GossipMessage:
    """In every form, whether or not the method has any use for it."""
    weight = draw(st.sampled_from([0.0, 1.0, 2.0**-32, 2.0**32]))
    found = {"weight": np.array([weight]), "exchanges": np.array([draw(st.integers(0, 2))])}
    num_values = SIZE if weight else 0
    if draw(st.booleans()):
        chosen_D = np.array(draw(st.lists(st.booleans(), min_size=SIZE, max_size=SIZE)))
        found["chosen"], num_values = np.packbits(chosen_D), int(chosen_D.sum())
    if draw(st.booleans()):
        found["words"], num_values = np.full(SIZE + 1, 2**64 - 1, np.uint64), 0
    found["values"] = np.full(num_values, draw(st.sampled_from([1.0, -3.4e38, 3.4e38])), np.float32)
    return GossipMessage.from_arrays(found, SIZE)


@pytest.mark.parametrize("plan", PLANS, ids=str)
@given(st.lists(parcels(), min_size=1, max_size=3), st.booleans())
def test_no_parcel_breaks_a_site(plan: dict[str, Any], sent: list[GossipMessage], joins: bool) -> None:
    method, state = (
        create_gossip_method(Gossip.model_validate(plan)),
        JOINING if joins else GossipState(np.ones(SIZE, np.float32)),
    )
    for parcel in sent:
        state = mix_if_finite(method, state, {"eve": parcel}, BOTH_WAYS, "a")
        assert len(state.values_D) == (SIZE if state.ready else 0)
        assert np.isfinite(state.values_D).all()
