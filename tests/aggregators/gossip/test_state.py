from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from foedus.aggregators.gossip.choco import Choco
from foedus.aggregators.gossip.state import JOINING, GossipMessage, GossipState, Link
from foedus.errors import InvalidUpdate


def test_parcels_travel_as_arrays() -> None:
    values_D = np.arange(11, dtype=np.float32)
    state = GossipState(values_D, links={"b": Link(np.zeros(11, np.float32), values_D, 7)})
    for parcel in (state.whole, Choco(0.3, 0.3).outgoing(state, "b"), JOINING.whole):
        again = GossipMessage.from_arrays(parcel.arrays(), 11)
        np.testing.assert_array_equal(again.values_K, parcel.values_K)
        assert (again.weight, again.exchanges, again.ready) == (parcel.weight, parcel.exchanges, parcel.ready)
        assert (again.chosen_D is None) == (parcel.chosen_D is None)
        if parcel.chosen_D is not None:
            np.testing.assert_array_equal(again.chosen_D, parcel.chosen_D)


@pytest.mark.parametrize(
    "wrong",
    [
        {"values": None},
        {"values": np.zeros(4, np.float32)},
        {"values": np.zeros(3)},
        {"values": np.zeros((3, 1), np.float32)},
        {"values": np.float32([1, np.nan, 0])},
        {"weight": np.array([-1.0])},
        {"weight": np.array([np.nan])},
        {"weight": np.array([1e300])},
        {"weight": np.array([1e-300])},
        {"weight": np.array([0.0])},
        {"weight": np.array([1.0, 1.0])},
        {"exchanges": np.array([-1])},
        {"chosen": np.zeros(2, np.uint8)},
        {"chosen": np.zeros(1, np.uint8)},
        {"chosen": np.array([0.5])},
    ],
)
def test_malformed_messages_are_rejected(wrong: dict[str, Any]) -> None:
    arrays = GossipMessage(np.zeros(3, np.float32)).arrays() | wrong
    with pytest.raises(InvalidUpdate, match="peer message"):
        GossipMessage.from_arrays({key: value for key, value in arrays.items() if value is not None}, 3)
