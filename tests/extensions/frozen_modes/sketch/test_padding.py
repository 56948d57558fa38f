"""Random padding of short updates, which the server could otherwise recover from their exact inner products."""

from __future__ import annotations

import numpy as np
import pytest
from foedus.privacy.secagg.crypto.padding import PADDING_VALUES, append_padding, padded_norm_bound
from foedus.privacy.secagg.crypto.prg import Ring
from foedus.privacy.secagg.parameters import descriptor
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from hypothesis import given
from hypothesis import strategies as st
from lattices import vectors_from
from masked_sessions import federation
from shared_sums import ShareServer, share_server, shared

pytestmark = pytest.mark.adversarial

TEN, NUM_VALUES = federation(10), 4


def judged() -> ShareServer:
    # The attack fails for the few sets of integer vectors that do not span the whole lattice. Updates on the
    # quantisation grid keep stochastic rounding from producing such a set.
    session = shared(TEN, num_coordinates=NUM_VALUES)
    rows = np.random.default_rng(0).integers(-(2**16), 2**16, (10, NUM_VALUES)) / session.scale
    run = share_server(TEN, session, updates=dict(zip(TEN.ids, rows.astype(np.float32), strict=True)))
    run.to(MaskingPhase.PRODUCTS)
    run.collection.close()
    return run


def products(run: ShareServer) -> list[list[int]]:
    """What the server knows: of each distance the square."""
    assert run.collection.candidates is not None
    squared_PP = run.collection.candidates.squared_PP.astype(np.int64)
    squares_N = squared_PP[-1, :-1]
    doubled_NN = squares_N[:, None] + squares_N - squared_PP[:-1, :-1]
    return [[int(value) // 2 for value in row] for row in doubled_NN]


def test_control_without_blinds_the_server_alone_finds_every_update(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(descriptor, "count_padding", lambda _: 0)
    run = judged()
    found_ND = vectors_from(products(run), NUM_VALUES)
    assert found_ND is not None
    updates_ND = np.array([run.plain[site] for site in TEN.ids])
    assert sorted(map(tuple, np.abs(found_ND.T))) == sorted(map(tuple, np.abs(updates_ND.T)))


def test_with_blinds_it_finds_none() -> None:
    run = judged()
    updates_ND = np.array([run.plain[site] for site in TEN.ids])
    assert updates_ND.shape == (10, NUM_VALUES + PADDING_VALUES)
    assert vectors_from(products(run), NUM_VALUES) is None


@given(st.lists(st.integers(-(2**23), 2**23), min_size=1, max_size=20))
def test_the_bound_holds_with_blinds(values: list[int]) -> None:
    """Also with the longest that can be drawn."""
    row_D = np.array(values, "<i4")
    norm = int(np.ceil(np.linalg.norm(row_D.astype(float))))
    for extreme in (b"\0\0\0\0", None):
        reach = int(np.sqrt(np.floor(np.linalg.norm(row_D.astype(float))))) + 1
        word = extreme or int(2 * reach).to_bytes(4, "little")
        longest_D = append_padding(row_D.view("<u4"), Ring.W32, lambda count, word=word: word * (count // 4)).view(
            "<i4"
        )
        assert np.linalg.norm(longest_D.astype(float)) <= padded_norm_bound(norm, len(values))
