"""Byzantine sites in ``shares`` mode are identified or excluded, or the round aborts. The sum is never wrong."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import pytest
from by_definition import geometry
from dense_reference import hidden_blocks
from foedus.extensions.frozen_modes.client import sketching
from foedus.extensions.frozen_modes.parameters.sketch import update_norm_bound
from foedus.extensions.frozen_modes.protocol.dealing import SharingScheme, deal_norm_proof, deal_shares
from foedus.extensions.frozen_modes.protocol.share_messages import Products, SumShares
from foedus.extensions.frozen_modes.server import share_verification
from foedus.extensions.frozen_modes.server.share_reconstruction import reconstruct_sums
from foedus.extensions.frozen_modes.sharing.dealer_checks import DealerCheck
from foedus.extensions.frozen_modes.sharing.field import Elements, Integers, P, Stream, add, from_integers
from foedus.extensions.frozen_modes.sharing.packing import deal
from foedus.privacy.secagg.protocol.messages import Unmask
from foedus.privacy.secagg.server.state_machine import MaskingPhase
from shared_attacks import LIAR, OTHER, TEN, THIRD, Tamper, at, attempt, settled
from shared_sums import ShareServer, share_server, shared
from sketch_attacks import fails

pytestmark = pytest.mark.adversarial


def refused(run: ShareServer) -> set[bytes]:
    assert run.collection.candidates is not None
    return set(run.collection.candidates.refused)


def require_exact_distances(run: ShareServer) -> None:
    judged = run.collection.candidates
    assert judged is not None
    plain_ND = np.array([run.plain[site] for site in judged.sites])
    np.testing.assert_array_equal(judged.squared_PP, geometry(plain_ND).squared_PP)


# holders that lie


def products_off(run: ShareServer, by: int) -> Callable[[bytes], bytes]:
    """The products, and no test."""
    dealers = len(run.collection.deals)
    masking = len(set(run.collection.dealing.mask_dealers) & set(run.collection.deals))

    def change(body: bytes) -> bytes:
        said = Products.from_bytes(body, dealers, masking, dealers)
        return Products(add(said.products_A, np.uint64(by)), said.degrees_N, said.masks_Z, said.short_S).to_bytes()

    return change


def test_liars_and_drop_outs_are_named_and_everything_else_is_exact() -> None:
    run = share_server(TEN, shared(TEN))
    run.to(MaskingPhase.CONFIRMATIONS, {THIRD: MaskingPhase.CONFIRMATIONS})
    run.send_changed({LIAR: products_off(run, 5)})
    run.to(MaskingPhase.ACKS)
    assert refused(run) == {LIAR}
    require_exact_distances(run)
    run.to(MaskingPhase.SUMS)
    run.require_exact()


def sum_off(run: ShareServer, by: int) -> Callable[[bytes], bytes]:
    def change(body: bytes) -> bytes:
        said = SumShares.from_bytes(body, run.collection.dealing.columns)
        return SumShares(said.unmask, add(said.sum_L, np.uint64(by))).to_bytes()

    return change


def test_a_holder_that_lies_about_the_sum_is_named_and_the_sum_is_exact() -> None:
    run = at(MaskingPhase.ACKS)
    run.send_changed({LIAR: sum_off(run, 3)})
    assert run.require_exact().faulty == (LIAR,)


def test_too_many_that_lie_about_the_sum_leave_nothing() -> None:
    run = at(MaskingPhase.ACKS)
    run.send_changed({LIAR: sum_off(run, 3), OTHER: sum_off(run, 100)})
    fails(lambda: reconstruct_sums(run.collection), "undecodable")
    assert run.collection.revealing


def test_a_sum_takes_no_shares_of_seeds() -> None:
    """There are no masks, so whoever sends what would take them off is refused."""
    run = at(MaskingPhase.ACKS)
    body = Unmask(()).to_bytes()
    run.send_changed({LIAR: lambda said: b"\0\0\0\1" + bytes(50) + said[len(body) :]})
    assert [refusal.code for refusal in run.refusals] in (["bad-message"], ["bad-share"])
    run.require_exact()


# dealers that deal no shares of an update


def dealing_badly(monkeypatch: pytest.MonkeyPatch, liar: bytes, tamper: Tamper) -> None:
    def deals(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Elements:
        rows = deal_shares(dealing, dealer, vector_L, draw)
        if dealer == liar:
            tamper(dealing, rows)
        return rows

    monkeypatch.setattr(sketching, "deal_shares", deals)


def too_high(dealing: SharingScheme, rows: Elements) -> None:
    """A share that lies on a polynomial of higher degree."""
    for place, point in enumerate(dealing.packing.holder_points()):
        rows[place, 2] = (int(rows[place, 2]) + pow(point, dealing.packing.degree + 1, P)) % P


def no_zero_sum(dealing: SharingScheme, rows: Elements) -> None:
    """A mask whose values at the data points do not add up to 0."""
    rows[:, dealing.columns + 2] = add(rows[:, dealing.columns + 2], np.uint64(1))


def plain_dealer(run: ShareServer) -> bytes:
    return next(site for site in TEN.ids[:9] if site not in run.collection.dealing.mask_dealers)


def test_shares_of_too_high_a_degree_are_their_dealers_fault(monkeypatch: pytest.MonkeyPatch) -> None:
    run = settled()
    liar = plain_dealer(run)
    dealing_badly(monkeypatch, liar, too_high)
    run.deal()
    run.to(MaskingPhase.SUMS)
    assert refused(run) == {liar}
    run.require_exact()


def test_masks_that_do_not_add_up_end_the_attempt_and_the_next_goes_on_without(monkeypatch: pytest.MonkeyPatch) -> None:
    run = settled()
    liar = run.collection.dealing.mask_dealers[0]
    dealing_badly(monkeypatch, liar, no_zero_sum)
    run.deal()
    run.to(MaskingPhase.PRODUCTS)
    assert fails(run.collection.close, "bad-dealer") == (liar,)
    left = tuple(site for site in TEN.ids if site != liar)
    again = attempt(run, left, wrong_holders=0, byzantine=0)
    again.run()
    again.require_exact()


# vectors that wrap around


def wrapping(run: ShareServer) -> tuple[Integers, Integers]:
    """u and v - u: what two colluders add where everybody else has zeros, so that no product modulo p shows it.

    u has entries of the size of p, ⟨u, u⟩ = 0 and ⟨u, v⟩ = ⟨v, v⟩ / 2: so ⟨v - u, v - u⟩ = 0 as well. Squares, and
    products with honest updates, are then those without the two; and v is in the sum.
    """
    d = run.described.num_coordinates
    v_D = np.zeros(d, np.int64)
    v_D[[-5, -4]] = (3, 4)
    v_D *= 1000
    half = int(v_D @ v_D) // 2
    a = 123_456_789_012_345_678
    b = (half - 3000 * a) * pow(4000, -1, P) % P
    c, e = two_squares(-(a * a + b * b) % P)
    u_D = np.zeros(d, np.int64)
    u_D[[-5, -4, -3, -2]] = [centred(x) for x in (a, b, c, e)]
    return u_D, np.array([centred((int(one) - int(other)) % P) for one, other in zip(v_D, u_D, strict=True)])


def two_squares(rest: int) -> tuple[int, int]:
    """c² + e² = rest (mod p); since p = 3 (mod 4), a square root is a power."""
    for c in range(1, 1000):
        e = pow((rest - c * c) % P, (P + 1) // 4, P)
        if (e * e + c * c) % P == rest:
            return c, e
    raise AssertionError


def centred(x: int) -> int:
    return x - P if x > P >> 1 else x


def test_two_colluders_that_wrap_around_are_refused_by_the_proof(monkeypatch: pytest.MonkeyPatch) -> None:
    run = share_server(TEN, shared(TEN, byzantine=2))
    for update_D in run.updates.values():
        update_D[-6:] = 0
    run.offer()
    run.send()
    one, two = LIAR, OTHER
    u_D, rest_D = wrapping(run)
    run.deal({one, two})
    base_D = run.plain[TEN.ids[5]]
    integers = {one: base_D + u_D, two: base_D + rest_D}
    monkeypatch.setattr(sketching, "deal_norm_proof", proving_whatever(integers))
    for site, integers_D in integers.items():
        run.deal_integers(run.sites[site], integers_D)
    run.to(MaskingPhase.SUMS)
    assert refused(run) == {one, two}
    run.require_exact()


def proving_whatever(integers: dict[bytes, Integers]) -> Callable[[SharingScheme, Integers, bytes, Stream], Elements]:
    """Whoever is too long proves the projections of something else, the best that it can do."""

    def proves(dealing: SharingScheme, vector_L: Integers, agreement: bytes, draw: Stream) -> Elements:
        if np.abs(vector_L).max() > 1 << 40:
            vector_L = np.zeros_like(vector_L)
        return deal_norm_proof(dealing, vector_L, agreement, draw)

    return proves


def test_unclipped_update_is_excluded_by_its_squared_norm() -> None:
    """A site that does not clip. Its projections may pass; its square is exact."""
    run = settled()
    run.deal({LIAR})
    long_D = run.plain[TEN.ids[5]].astype(np.float64)
    bound = update_norm_bound(run.described)
    long_D = np.rint(long_D * (bound + 3) / np.linalg.norm(long_D)).astype(np.int64)
    assert int(long_D @ long_D) > bound**2
    run.deal_integers(run.sites[LIAR], long_D)
    run.to(MaskingPhase.SUMS)
    assert run.collection.candidates is not None
    assert run.collection.candidates.refused == {LIAR: "its update exceeds the clip norm"}
    run.require_exact()


def test_what_is_dealt_behind_the_end_of_an_update_counts_as_its_length(monkeypatch: pytest.MonkeyPatch) -> None:
    """257 values in two blocks leave one place that no sum shows."""
    run = settled()

    def deals(dealing: SharingScheme, dealer: bytes, vector_L: Integers, draw: Stream) -> Elements:
        rows = deal_shares(dealing, dealer, vector_L, draw)
        if dealer == LIAR:
            longer_L = np.append(vector_L, update_norm_bound(run.described))
            packing = dealing.packing
            rows[:, : dealing.columns] = deal(packing, hidden_blocks(packing, from_integers(longer_L), draw))
        return rows

    monkeypatch.setattr(sketching, "deal_shares", deals)
    monkeypatch.setattr(share_verification, "check_norms", lambda *_: DealerCheck((), ()))
    run.deal()
    run.to(MaskingPhase.ACKS)
    assert refused(run) == {LIAR}
